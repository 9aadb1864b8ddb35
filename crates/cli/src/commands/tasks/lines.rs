//! Splits a list into the bodies of tasks, with the line endings that editors, Windows and
//! `find -print0` produce.

use super::records::Records;
use crate::failure::{Code, Failure};

/// Files that were joined with `cat` have this byte order mark at the start of a later line.
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
/// `copy` and some editors of Windows end a file with Ctrl-Z.
const END_OF_FILE: &[u8] = b"\x1a";
const OTHER_ENCODINGS: &str =
    "a list in UTF-32, or in UTF-16 without a byte order mark, has to be saved as UTF-8";

fn refused(cause: &str, help: &str) -> Failure {
    Failure::new(Code::Usage, &format!("{cause}, so nothing was added"), help)
}

fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// A line without what an editor does not show. A final tab stays, because it ends a column.
fn visible_part(mut line: &[u8]) -> &[u8] {
    while let Some(rest) = line.strip_prefix(UTF8_BOM) {
        line = rest;
    }
    while let Some(rest) = line.strip_suffix(b" ") {
        line = rest;
    }
    line
}

/// Takes a list in chunks of any length. It keeps the lines that are not blank, or with `null` the
/// items between NUL bytes that are not empty. Only a list that is valid to its end gives any.
pub(super) struct Splitter {
    null: bool,
    /// The line or item whose end has not come yet.
    item: Vec<u8>,
    has_nul: bool,
    bodies: Records,
}

impl Splitter {
    pub(super) fn new(null: bool) -> Self {
        Splitter { null, item: Vec::new(), has_nul: false, bodies: Records::new() }
    }

    pub(super) fn push(&mut self, chunk: &[u8]) -> Result<(), Failure> {
        self.has_nul |= chunk.contains(&0);
        if self.has_nul && !self.null {
            let help = format!("use -0 if they separate its items; {OTHER_ENCODINGS}");
            return Err(refused("the list contains NUL bytes", &help));
        }

        let null = self.null;
        let pieces = chunk.split(|byte| if null { *byte == 0 } else { is_line_end(byte) });
        for (index, piece) in pieces.enumerate() {
            if index > 0 {
                self.end_item()?;
            }
            self.item.extend_from_slice(piece);
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<Records, Failure> {
        if self.null && !self.has_nul && self.item.iter().any(is_line_end) {
            let help = "leave out -0 for a list of lines, or end each item with a NUL byte";
            return Err(refused("the list has line breaks and no NUL byte", help));
        }

        // `echo` and editors put a line break behind the last NUL byte.
        if self.null && self.item.iter().all(is_line_end) {
            self.item.clear();
        }
        if !self.null && self.item.ends_with(END_OF_FILE) {
            self.item.pop();
        }
        self.end_item()?;
        Ok(self.bodies)
    }

    fn end_item(&mut self) -> Result<(), Failure> {
        let item = &self.item[..];
        if self.null && !item.is_empty() {
            if item.iter().all(is_line_end) {
                return Err(refused("an item of the list is only a line break", OTHER_ENCODINGS));
            }
            self.bodies.push(item)?;
        } else if !self.null && !visible_part(item).trim_ascii().is_empty() {
            self.bodies.push(visible_part(item))?;
        }

        self.item.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;
    use crate::commands::decoded;

    const LIST: &str = "a b.rs\r\n\r\nZürich 🦀\r\n";

    fn in_chunks(input: &[u8], null: bool, length: usize) -> Result<Vec<Vec<u8>>, Failure> {
        let mut text = Vec::new();
        let read = decoded(input, 1 << 20).and_then(|mut it| it.read_to_end(&mut text));
        read.map_err(|why| refused(&why.to_string(), ""))?;

        let mut splitter = Splitter::new(null);
        for chunk in text.chunks(length) {
            splitter.push(chunk)?;
        }
        let mut bodies = splitter.finish()?;
        bodies.read()?.collect()
    }

    /// Also asserts that the length of the chunks makes no difference.
    fn split(input: &[u8], null: bool) -> Result<Vec<Vec<u8>>, Failure> {
        let whole = in_chunks(input, null, input.len());
        for length in 1..input.len() {
            assert_eq!(format!("{:?}", in_chunks(input, null, length)), format!("{whole:?}"));
        }
        whole
    }

    fn utf16_of(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn each_saved_form_gives_the_same_lines() {
        let marked = format!("\u{feff}{LIST}");
        let forms = [
            LIST.into(),
            LIST.replace('\r', "").into(),
            LIST.replace('\n', "").into(),
            LIST.trim_end().into(),
            format!("{LIST}\x1a").into(),
            "\u{feff}a b.rs\n \t\n\u{feff}Zürich 🦀\r".into(),
            utf16_of(&marked, u16::to_le_bytes),
            utf16_of(&marked, u16::to_be_bytes),
            LIST.replace('\r', "  ").into(),
        ];
        for form in forms {
            let expected = ["a b.rs", "Zürich 🦀"].map(str::as_bytes);
            assert_eq!(split(&form, false).unwrap(), expected, "{form:?}");
        }
    }

    #[test]
    fn bytes_that_may_belong_to_a_name_stay() {
        assert_eq!(split(b" caf\xe9\t\n", false).unwrap(), [b" caf\xe9\t"]);
        assert_eq!(split(b"a\r\nb\0 \0\0c\0\n", true).unwrap(), [&b"a\r\nb"[..], b" ", b"c"]);
    }

    #[test]
    fn an_ambiguous_list_is_refused_with_its_cause() {
        let cause = |input: &[u8], null| split(input, null).unwrap_err().message;
        let utf32 = |bytes: fn(u32) -> [u8; 4]| {
            "\u{feff}".chars().chain(LIST.chars()).flat_map(|c| bytes(c.into())).collect()
        };
        let unsupported: [Vec<u8>; 4] = [
            utf16_of(LIST, u16::to_le_bytes),
            utf16_of(LIST, u16::to_be_bytes),
            utf32(u32::to_le_bytes),
            utf32(u32::to_be_bytes),
        ];
        for form in unsupported {
            for null in [false, true] {
                assert!(split(&form, null).unwrap_err().help.contains(OTHER_ENCODINGS));
            }
        }
        assert!(cause(b"a\0b\0", false).contains("contains NUL"));
        assert!(cause(b"a\nb\n", true).contains("no NUL"));
        assert!(cause(b"\xff\xfea\0b", false).contains("not valid UTF-16"));
        assert!(cause(b"\xff\xfe\x00\xd8a\0", false).contains("not valid UTF-16"));
    }
}
