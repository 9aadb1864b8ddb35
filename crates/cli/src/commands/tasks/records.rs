//! A list of byte strings that is written once and then read, perhaps several times. A long one is
//! in a temporary file. Each record ends with a NUL byte, which neither JSON nor a line contains.

use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};

use tempfile::SpooledTempFile;

use crate::failure::{Code, Failure};

const MEMORY_BUDGET: usize = 16 << 20;

pub(super) struct Records {
    file: BufWriter<SpooledTempFile>,
    count: usize,
    longest: usize,
}

fn failed(error: &io::Error) -> Failure {
    let message = format!("cannot keep the list in {}: {error}", std::env::temp_dir().display());
    Failure::new(Code::Output, &message, "free space there, or set TMPDIR to another folder")
}

impl Records {
    pub(super) fn new() -> Self {
        // A container may have no writable folder.
        Self::with_budget(if tempfile::tempfile().is_ok() { MEMORY_BUDGET } else { usize::MAX })
    }

    fn with_budget(bytes: usize) -> Self {
        Records { file: BufWriter::new(SpooledTempFile::new(bytes)), count: 0, longest: 0 }
    }

    pub(super) const fn count(&self) -> usize {
        self.count
    }

    /// The length of the longest record.
    pub(super) const fn longest(&self) -> usize {
        self.longest
    }

    pub(super) fn push(&mut self, record: &[u8]) -> Result<(), Failure> {
        self.file.write_all(record).map_err(|error| failed(&error))?;
        self.file.write_all(&[0]).map_err(|error| failed(&error))?;
        self.count += 1;
        self.longest = self.longest.max(record.len());
        Ok(())
    }

    /// All records, from the first.
    pub(super) fn read(
        &mut self,
    ) -> Result<impl Iterator<Item = Result<Vec<u8>, Failure>>, Failure> {
        // This also flushes the buffer.
        self.file.rewind().map_err(|error| failed(&error))?;
        Ok(records_of(self.file.get_mut()))
    }

    /// The same for the last time.
    pub(super) fn into_records(
        mut self,
    ) -> Result<impl Iterator<Item = Result<Vec<u8>, Failure>>, Failure> {
        self.file.rewind().map_err(|error| failed(&error))?;
        let (file, _) = self.file.into_parts();
        Ok(records_of(file))
    }
}

fn records_of(file: impl Read) -> impl Iterator<Item = Result<Vec<u8>, Failure>> {
    BufReader::new(file).split(0).map(|record| record.map_err(|error| failed(&error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_beyond_the_budget_are_in_a_file_and_can_be_read_twice() {
        let written = ["one", "", "two\nlines"].map(str::as_bytes);
        let mut records = Records::with_budget(4);
        for record in written {
            records.push(record).unwrap();
        }

        for _ in 0..2 {
            let read: Vec<Vec<u8>> = records.read().unwrap().map(Result::unwrap).collect();
            assert_eq!(read, written);
        }
        assert!(records.file.get_ref().is_rolled());
    }
}
