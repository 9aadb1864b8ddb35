//! A reorder buffer: it keeps outcomes until all earlier ones are printed, so that the queue may
//! forget their tasks meanwhile. What exceeds a budget of memory goes into a temporary file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};

use super::super::outcome::{End, Outcome};
use crate::failure::{Code, Failure};

const MEMORY_BUDGET: usize = 16 << 20;

enum Entry {
    Memory(Outcome),
    File { end: End, offset: u64, output: usize, remark: usize },
}

#[derive(Default)]
pub(super) struct Spool {
    entries: BTreeMap<usize, Entry>,
    bytes_in_memory: usize,
    file: Option<File>,
    entries_in_file: usize,
}

fn size(outcome: &Outcome) -> usize {
    outcome.output.len() + outcome.remark.len()
}

fn failed(error: &io::Error) -> Failure {
    let message = format!("cannot keep results in {}: {error}", std::env::temp_dir().display());
    Failure::new(Code::Output, &message, "free space there, or set TMPDIR to another folder")
}

impl Spool {
    pub(super) fn put(&mut self, index: usize, outcome: Outcome) -> Result<(), Failure> {
        let entry = if self.bytes_in_memory < MEMORY_BUDGET {
            self.bytes_in_memory += size(&outcome);
            Entry::Memory(outcome)
        } else {
            self.write(&outcome).map_err(|why| failed(&why))?
        };
        self.entries.insert(index, entry);
        Ok(())
    }

    fn file(&mut self) -> io::Result<&mut File> {
        let file = self.file.take().map_or_else(tempfile::tempfile, Ok)?;
        Ok(self.file.insert(file))
    }

    fn write(&mut self, Outcome { end, output, remark }: &Outcome) -> io::Result<Entry> {
        let file = self.file()?;
        let offset = file.seek(SeekFrom::End(0))?;
        file.write_all(output)?;
        file.write_all(remark.as_bytes())?;
        self.entries_in_file += 1;
        Ok(Entry::File { end: *end, offset, output: output.len(), remark: remark.len() })
    }

    fn read(&mut self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let (file, mut bytes) = (self.file()?, vec![0; length]);
        file.seek(SeekFrom::Start(offset))?;
        file.read_exact(&mut bytes)?;
        self.entries_in_file -= 1;
        if self.entries_in_file == 0 {
            self.file = None;
        }
        Ok(bytes)
    }

    pub(super) fn take(&mut self, index: usize) -> Result<Option<Outcome>, Failure> {
        Ok(match self.entries.remove(&index) {
            None => None,
            Some(Entry::Memory(outcome)) => {
                self.bytes_in_memory -= size(&outcome);
                Some(outcome)
            }
            Some(Entry::File { end, offset, output, remark }) => {
                let mut bytes = self.read(offset, output + remark).map_err(|why| failed(&why))?;
                let remark = String::from_utf8_lossy(&bytes.split_off(output)).into_owned();
                Some(Outcome { end, output: bytes, remark })
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_beyond_the_budget_of_memory_come_back_as_they_were() {
        let mut spool = Spool::default();
        let output = |index: usize| vec![index as u8; MEMORY_BUDGET / 4 + index];
        for index in (0..8).rev() {
            let remark = format!("remark {index}");
            spool.put(index, Outcome { end: End::Done, output: output(index), remark }).unwrap();
        }
        assert_eq!(spool.entries_in_file, 4);
        for index in 0..8 {
            let outcome = spool.take(index).unwrap().unwrap();
            assert!(outcome.output == output(index) && outcome.remark == format!("remark {index}"));
        }
        assert!(spool.take(8).unwrap().is_none() && spool.file.is_none());
    }
}
