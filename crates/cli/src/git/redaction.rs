//! Replaces the [secrets](super::secrets) of a worktree in what a command prints or says.

use memchr::memmem;

/// What stands in place of a secret. No program has this word by chance.
pub(super) const REDACTED: &str = "KNHK_MESH_REDACTED";
/// From this length on, a line of base64 is taken for a part of a key.
const MIN_KEY_LINE: usize = 32;

/// It knows only texts of one line, because a program may number or indent the lines of a file.
#[derive(Default)]
pub(crate) struct Redactor {
    texts: Vec<String>,
}

impl Redactor {
    /// Of a text with several lines, only those of a key count. The others are ordinary settings.
    pub(super) fn new<'a>(secrets: impl Iterator<Item = &'a str>) -> Self {
        let mut texts = Vec::new();
        for secret in secrets {
            if secret.contains('\n') {
                texts.extend(secret.lines().filter(|it| is_key_line(it)).map(String::from));
            } else {
                texts.push(secret.to_owned());
            }
        }
        Redactor { texts }
    }

    pub(crate) fn redact_text(&self, text: &str) -> String {
        String::from_utf8_lossy(&self.redact(text.as_bytes().to_vec())).into_owned()
    }

    pub(crate) fn redact(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        for text in &self.texts {
            if memmem::find(&bytes, text.as_bytes()).is_some() {
                bytes = replace_secret(&bytes, text.as_bytes());
            }
        }
        bytes
    }

    /// How many bytes at the end of a stream could be the start of a secret.
    pub(crate) fn undecided(&self, bytes: &[u8]) -> usize {
        let mut longest = 0;
        for text in &self.texts {
            let mut lengths = (1..text.len().min(bytes.len() + 1)).rev();
            let found = lengths.find(|&length| bytes.ends_with(&text.as_bytes()[..length]));
            longest = longest.max(found.unwrap_or(0));
        }
        longest
    }
}

fn is_key_line(line: &str) -> bool {
    let is_base64 = |it: u8| it.is_ascii_alphanumeric() || b"+/".contains(&it);
    line.len() >= MIN_KEY_LINE && line.trim_end_matches('=').bytes().all(is_base64)
}

pub(super) fn replace_secret(contents: &[u8], secret: &[u8]) -> Vec<u8> {
    let (mut redacted, mut copied) = (Vec::new(), 0);
    for at in memmem::find_iter(contents, secret) {
        redacted.extend([&contents[copied..at], REDACTED.as_bytes()].concat());
        copied = at + secret.len();
    }
    redacted.extend(&contents[copied..]);
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lines_of_a_key_are_replaced_and_ordinary_settings_stay() {
        let line = "bWFkZS11cCBrZXkgZm9yIGEgdGVzdCBvbmx5IQ==";
        let file = format!("NODE_ENV=development\n{line}");
        let redactor = Redactor::new([file.as_str(), "made-up-123"].into_iter());

        let printed = format!("1 NODE_ENV=development\n2 {line}\n3 made-up-123.");
        let expected = format!("1 NODE_ENV=development\n2 {REDACTED}\n3 {REDACTED}.");
        assert_eq!(redactor.redact_text(&printed), expected);
        assert_eq!(redactor.undecided(b"KEY=made-"), 5);
        assert_eq!(redactor.undecided(b"KEY=made-\n"), 0);
    }
}
