//! Splits a list into the bodies of tasks, in the encodings and line endings that editors, Windows
//! and `find -print0` produce.

use std::borrow::Cow;

use crate::failure::{Code, Failure};

const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
/// `copy` and some editors of Windows end a file with Ctrl-Z.
const END_OF_FILE: &[u8] = b"\x1a";

fn refused(cause: &str, help: &str) -> Failure {
    Failure::new(Code::Usage, &format!("{cause}, so nothing was added"), help)
}

/// The lines that are not blank, or with `null` the items between NUL bytes that are not empty.
pub(super) fn split(input: &[u8], null: bool) -> Result<Vec<Vec<u8>>, Failure> {
    let text = decoded(input)?;
    if null { items(&text) } else { lines(&text) }
}

/// Converts UTF-16 and UTF-32 with a byte order mark. All else stays as it is, because the name of
/// a file need not be UTF-8.
fn decoded(input: &[u8]) -> Result<Cow<'_, [u8]>, Failure> {
    let (name, text) = match input {
        [0xff, 0xfe, 0, 0, rest @ ..] => ("UTF-32", utf32(rest, u32::from_le_bytes)),
        [0, 0, 0xfe, 0xff, rest @ ..] => ("UTF-32", utf32(rest, u32::from_be_bytes)),
        [0xff, 0xfe, rest @ ..] => ("UTF-16", utf16(rest, u16::from_le_bytes)),
        [0xfe, 0xff, rest @ ..] => ("UTF-16", utf16(rest, u16::from_be_bytes)),
        _ => return Ok(without_bom(input).into()),
    };
    text.map(|text| text.into_bytes().into()).ok_or_else(|| {
        let cause = format!("the list has the byte order mark of {name}, but is not valid {name}");
        refused(&cause, "save it as UTF-8")
    })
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

fn lines(text: &[u8]) -> Result<Vec<Vec<u8>>, Failure> {
    if text.contains(&0) {
        refuse_unmarked_utf16(text)?;
        let help = "use -0 if they separate its items, as with `find -print0`; otherwise save the \
                    list as plain text in UTF-8";
        return Err(refused("the list contains NUL bytes", help));
    }
    let text = text.strip_suffix(END_OF_FILE).unwrap_or(text);
    // Files that were joined with `cat` have a mark each.
    let lines = text.split(is_line_end).map(without_bom);
    Ok(lines.filter(|line| !line.trim_ascii().is_empty()).map(Vec::from).collect())
}

fn items(text: &[u8]) -> Result<Vec<Vec<u8>>, Failure> {
    refuse_unmarked_utf16(text)?;
    if !text.contains(&0) && text.iter().any(is_line_end) {
        let help = "leave out -0 for a list of lines, or end each item with a NUL byte";
        return Err(refused("the list has line breaks and no NUL byte", help));
    }
    let items = text.split(|byte| *byte == 0);
    Ok(items.filter(|item| !item.iter().all(is_line_end)).map(Vec::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "a b.rs\r\n\r\nZürich 🦀\r\n";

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
