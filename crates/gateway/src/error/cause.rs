//! What the log says about an error. A message is for the client, so it may quote the request.

use super::Error;

const QUOTES: [char; 2] = ['"', '`'];
/// How serde begins that error, for which it has no kind.
const MISSING_FIELD: &str = "missing field ";

impl Error {
    /// The code and the message, without what the message quotes and without the path of a URL.
    /// Outside of quotes, messages repeat only names and numbers.
    pub(crate) fn cause_for_log(&self) -> String {
        // Such a message quotes nothing but the missing right.
        if self.details.contains_key("right") {
            return format!("{}: {}", self.code, self.message);
        }
        let message = without_quoted(&self.message);
        let words: Vec<&str> = message.split(' ').map(without_url_path).collect();
        format!("{}: {}", self.code, words.join(" "))
    }
}

/// Removes all from the first quote to the last, because serde does not escape what it quotes.
fn without_quoted(message: &str) -> String {
    let Some((before, rest)) = message.split_once(QUOTES) else { return message.into() };
    // serde takes that name from our own type.
    if before.ends_with(MISSING_FIELD) && rest.matches(QUOTES).count() == 1 {
        return message.into();
    }
    let after = rest.rsplit_once(QUOTES).map_or("", |(_, after)| after);
    format!("{before}[...]{after}")
}

fn without_url_path(word: &str) -> &str {
    let Some((_, rest)) = word.split_once("://") else { return word };
    rest.find('/').map_or(word, |slash| &word[..word.len() - rest.len() + slash])
}
