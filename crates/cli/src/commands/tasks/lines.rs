//! Splits a list into the bodies of tasks, in the encodings and line endings that editors, Windows
//! and `find -print0` produce.

use super::records::Records;
use crate::failure::{Code, Failure};

const HIGH_SURROGATES: std::ops::Range<u16> = 0xd800..0xdc00;
/// The length of the longest byte order mark.
const MAX_BOM_BYTES: usize = 4;
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
/// `copy` and some editors of Windows end a file with Ctrl-Z.
const END_OF_FILE: &[u8] = b"\x1a";

fn refused(cause: &str, help: &str) -> Failure {
    Failure::new(Code::Usage, &format!("{cause}, so nothing was added"), help)
}

#[derive(Clone, Copy)]
enum Encoding {
    /// Not converted, because the name of a file need not be UTF-8.
    Bytes,
    Utf16(fn([u8; 2]) -> u16),
    Utf32(fn([u8; 4]) -> u32),
}

impl Encoding {
    /// Follows the byte order mark.
    fn of(start: &[u8]) -> Self {
        match start {
            [0xff, 0xfe, 0, 0, ..] => Encoding::Utf32(u32::from_le_bytes),
            [0, 0, 0xfe, 0xff, ..] => Encoding::Utf32(u32::from_be_bytes),
            [0xff, 0xfe, ..] => Encoding::Utf16(u16::from_le_bytes),
            [0xfe, 0xff, ..] => Encoding::Utf16(u16::from_be_bytes),
            _ => Encoding::Bytes,
        }
    }

    /// The length of `input` without an incomplete character at its end.
    fn complete_length(self, input: &[u8]) -> usize {
        match self {
            Encoding::Bytes => input.len(),
            Encoding::Utf32(_) => input.len() / 4 * 4,
            Encoding::Utf16(unit) => match input.as_chunks::<2>().0 {
                [earlier @ .., last] if HIGH_SURROGATES.contains(&unit(*last)) => 2 * earlier.len(),
                units => 2 * units.len(),
            },
        }
    }

    fn decode(self, input: &[u8]) -> Result<Vec<u8>, Failure> {
        let (name, text) = match self {
            Encoding::Bytes => return Ok(input.to_vec()),
            Encoding::Utf16(unit) => ("UTF-16", utf16(input, unit)),
            Encoding::Utf32(unit) => ("UTF-32", utf32(input, unit)),
        };
        text.map(String::into_bytes).ok_or_else(|| {
            let cause =
                format!("the list has the byte order mark of {name}, but is not valid {name}");
            refused(&cause, "save it as UTF-8")
        })
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (units, []) = bytes.as_chunks() else { return None };
    char::decode_utf16(units.iter().copied().map(unit)).map(Result::ok).collect()
}

fn utf32(bytes: &[u8], unit: fn([u8; 4]) -> u32) -> Option<String> {
    let (units, []) = bytes.as_chunks() else { return None };
    units.iter().copied().map(unit).map(char::from_u32).collect()
}

fn without_bom(mut text: &[u8]) -> &[u8] {
    while let Some(rest) = text.strip_prefix(UTF8_BOM) {
        text = rest;
    }
    text
}

fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// In UTF-16, a line break has a NUL on each side, which no list of `find -print0` has.
fn refuse_unmarked_utf16(text: &[u8]) -> Result<(), Failure> {
    if !text.windows(3).any(|bytes| matches!(bytes, [0, b'\n' | b'\r', 0])) {
        return Ok(());
    }
    let help = "save it as UTF-8, or convert it with `iconv -f UTF-16LE -t UTF-8` (or UTF-16BE)";
    Err(refused("the list seems to be UTF-16 without a byte order mark", help))
}

/// Takes a list in chunks of any length. It keeps the lines that are not blank, or with `null` the
/// items between NUL bytes that are not empty. Only a list that is valid to its end gives any.
pub(super) struct Splitter {
    null: bool,
    encoding: Option<Encoding>,
    undecoded: Vec<u8>,
    /// The last two decoded bytes, for a pattern that spans two chunks.
    overlap: Vec<u8>,
    /// The line or item whose end has not come yet.
    item: Vec<u8>,
    is_first_item: bool,
    has_nul: bool,
    has_line_end: bool,
    bodies: Records,
}

impl Splitter {
    pub(super) fn new(null: bool) -> Self {
        Splitter {
            null,
            encoding: None,
            undecoded: Vec::new(),
            overlap: Vec::new(),
            item: Vec::new(),
            is_first_item: true,
            has_nul: false,
            has_line_end: false,
            bodies: Records::new(),
        }
    }

    pub(super) fn push(&mut self, chunk: &[u8]) -> Result<(), Failure> {
        self.undecoded.extend_from_slice(chunk);
        if self.undecoded.len() < MAX_BOM_BYTES {
            return Ok(());
        }

        let length = self.encoding().complete_length(&self.undecoded);
        self.split(length)
    }

    pub(super) fn finish(mut self) -> Result<Records, Failure> {
        self.split(self.undecoded.len())?;

        if !self.null && self.has_nul {
            let help = "use -0 if they separate its items, as with `find -print0`; otherwise save \
                        the list as plain text in UTF-8";
            return Err(refused("the list contains NUL bytes", help));
        }
        if self.null && !self.has_nul && self.has_line_end {
            let help = "leave out -0 for a list of lines, or end each item with a NUL byte";
            return Err(refused("the list has line breaks and no NUL byte", help));
        }

        if !self.null && self.item.ends_with(END_OF_FILE) {
            self.item.pop();
        }
        self.end_item()?;
        Ok(self.bodies)
    }

    fn encoding(&mut self) -> Encoding {
        *self.encoding.get_or_insert_with(|| Encoding::of(&self.undecoded))
    }

    /// Decodes and splits the next `length` bytes.
    fn split(&mut self, length: usize) -> Result<(), Failure> {
        let text = self.encoding().decode(&self.undecoded[..length])?;
        self.undecoded.drain(..length);

        let joined = [&self.overlap[..], &text[..]].concat();
        refuse_unmarked_utf16(&joined)?;
        self.overlap = joined[joined.len().saturating_sub(2)..].to_vec();
        self.has_nul |= text.contains(&0);
        self.has_line_end |= text.iter().any(is_line_end);

        let null = self.null;
        let pieces = text.split(|byte| if null { *byte == 0 } else { is_line_end(byte) });
        for (index, piece) in pieces.enumerate() {
            if index > 0 {
                self.end_item()?;
            }
            self.item.extend_from_slice(piece);
        }
        Ok(())
    }

    fn end_item(&mut self) -> Result<(), Failure> {
        // Files of lines that were joined with `cat` have a mark each.
        let may_have_mark = self.is_first_item || !self.null;
        let body = if may_have_mark { without_bom(&self.item) } else { &self.item[..] };
        let is_blank =
            if self.null { body.iter().all(is_line_end) } else { body.trim_ascii().is_empty() };
        if !is_blank {
            self.bodies.push(body)?;
        }

        self.item.clear();
        self.is_first_item = false;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "a b.rs\r\n\r\nZürich 🦀\r\n";

    fn in_chunks(input: &[u8], null: bool, length: usize) -> Result<Vec<Vec<u8>>, Failure> {
        let mut splitter = Splitter::new(null);
        for chunk in input.chunks(length) {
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
            marked.chars().flat_map(|c| u32::from(c).to_le_bytes()).collect(),
            marked.chars().flat_map(|c| u32::from(c).to_be_bytes()).collect(),
        ];
        for form in forms {
            let expected = ["a b.rs", "Zürich 🦀"].map(str::as_bytes);
            assert_eq!(split(&form, false).unwrap(), expected, "{form:?}");
        }
    }

    #[test]
    fn bytes_that_may_belong_to_a_name_stay() {
        assert_eq!(split(b" caf\xe9 \n", false).unwrap(), [b" caf\xe9 "]);
        assert_eq!(split(b"a\r\nb\0 \0\0c\0\n", true).unwrap(), [&b"a\r\nb"[..], b" ", b"c"]);
    }

    #[test]
    fn an_ambiguous_list_is_refused_with_its_cause() {
        let cause = |input: &[u8], null| split(input, null).unwrap_err().message;
        for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            for null in [false, true] {
                assert!(cause(&utf16_of(LIST, bytes), null).contains("without a byte order mark"));
            }
        }
        assert!(cause(b"a\0b\0", false).contains("contains NUL"));
        assert!(cause(b"a\nb\n", true).contains("no NUL"));
        assert!(cause(b"\xff\xfea\0b", false).contains("not valid UTF-16"));
        assert!(cause(b"\xff\xfe\x00\xd8a\0", false).contains("not valid UTF-16"));
    }
}
