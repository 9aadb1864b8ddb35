//! Escapes text of other nodes for a terminal, so that it cannot move the cursor, forge a line or
//! reverse the text beside it.

use std::borrow::Cow;

use encoding_rs::{Decoder, UTF_8};

/// `text` with escapes for control characters except tabs, for line separators, and for characters
/// that change the direction of writing.
pub(crate) fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if controls_the_terminal(c) {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
    }
    out
}

/// Like [`escaped`], but keeps newlines.
pub(crate) fn escaped_lines(text: &str) -> String {
    text.split('\n').map(escaped).collect::<Vec<_>>().join("\n")
}

/// Applies [`escaped_lines`] to bytes that come in chunks, which may end within a character.
pub(crate) struct EscapedStream(Decoder);

impl Default for EscapedStream {
    fn default() -> Self {
        EscapedStream(UTF_8.new_decoder_without_bom_handling())
    }
}

impl EscapedStream {
    /// Returns the text up to the last whole character, or all of it if the chunk `is_last`.
    pub(crate) fn push(&mut self, chunk: &[u8], is_last: bool) -> String {
        // With this capacity, the decoder takes the whole chunk.
        let capacity = self.0.max_utf8_buffer_length(chunk.len()).unwrap_or_default();
        let mut text = String::with_capacity(capacity);
        let _ = self.0.decode_to_string(chunk, &mut text, is_last);

        // A decoder that has finished panics if it gets more.
        if is_last {
            *self = EscapedStream::default();
        }
        escaped_lines(&text)
    }
}

/// Like [`escaped_lines`], with a mark before each further line. So text of others in an error
/// cannot pass for another error, or for advice.
pub(crate) fn continued(text: &str) -> String {
    escaped_lines(text).replace('\n', "\n  | ")
}

/// Like [`escaped`] for JSON text, with JSON's `\u` escapes, so that its value stays the same.
pub(crate) fn escaped_json(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for c in json.chars() {
        if controls_the_terminal(c) {
            // None of them needs more than 16 bits.
            out.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            out.push(c);
        }
    }
    out
}

/// Escapes the dangerous characters that a JSON serializer leaves alone: DEL, C1 controls and bidi
/// marks. All output passes through this, so no command can forget it. JSON keeps its meaning, and
/// line breaks and colours stay.
pub(crate) fn safe(output: &str) -> Cow<'_, str> {
    let needs_escape = |c: char| c > ' ' && controls_the_terminal(c);
    if !output.contains(needs_escape) {
        return output.into();
    }
    let piece =
        |c: char| if needs_escape(c) { escaped_json(&c.to_string()) } else { c.to_string() };
    output.chars().map(piece).collect()
}

fn controls_the_terminal(c: char) -> bool {
    match c {
        '\t' => false,
        // Unicode's Bidi_Control, and its separators of lines and paragraphs.
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2066}'..='\u{2069}' => true,
        '\u{2028}'..='\u{202e}' => true,
        _ => c.is_control(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_text_is_not() {
        let hostile = "\u{1b}[2J\r\n\u{7f}\u{9b}1A\u{202e}\u{2066}\u{2028}";
        let shown = r"\u{1b}[2J\r\n\u{7f}\u{9b}1A\u{202e}\u{2066}\u{2028}";
        assert_eq!(escaped(hostile), shown);
        let json = serde_json::to_string(hostile).unwrap();
        assert!(!escaped_json(&json).chars().any(controls_the_terminal));
        assert_eq!(serde_json::from_str::<String>(&escaped_json(&json)).unwrap(), hostile);
        let harmless = "C:\\a \"b\"\t'c' e\u{301} Zürich 東京 שלום 👩\u{200d}💻";
        assert_eq!(escaped(harmless), harmless);
    }
}
