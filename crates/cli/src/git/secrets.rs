//! The secrets that the worker has put into a worktree. They are in the ignored files from
//! `.worktreeinclude` and from `--setup`.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::checkout::Checkout;
use super::include::is_generated;
use super::private::metadata_inside;
use crate::control::payloads::MAX_PAYLOAD;
use crate::failure::Failure;

/// Folders of dependencies and builds, besides the caches. A task may well copy from those.
const PUBLIC_FOLDERS: [&str; 6] = ["vendor", "deps", "third_party", "Pods", "build", "dist"];
/// Of a larger file, only an exact copy is found.
const MAX_TEXT_FILE: u64 = 64 << 10;
/// A shorter text may be in another file by chance.
const MIN_TEXT: usize = 16;
/// The same for a value that has a digit, and so is no ordinary word.
const MIN_VALUE_WITH_DIGIT: usize = 8;
/// The words in the name of a setting or a file that make it secret.
const SECRET_WORDS: [&str; 7] =
    ["key", "auth", "pass", "passphrase", "secrets", "credential", "credentials"];
/// These also count at the end of a word, as in `PGPASSWORD`.
const SECRET_ENDINGS: [&str; 5] = ["token", "secret", "password", "passwd", "apikey"];
/// How many files of an ignored folder are read. It may be a whole toolchain.
const MAX_FOLDER_FILES: usize = 1_000;

#[derive(Default)]
pub(super) struct Secrets {
    /// The path of each secret file, by the hash of its contents.
    pub(super) files: HashMap<String, PathBuf>,
    /// What no other file may contain, and the file that it is from.
    pub(super) texts: Vec<(String, PathBuf)>,
}

impl Secrets {
    /// Reads these files and the files in these folders, before the command can change them.
    pub(super) async fn add(
        &mut self,
        checkout: &Checkout<'_>,
        paths: &[PathBuf],
    ) -> Result<(), Failure> {
        let (mut files, mut input) = (Vec::new(), Vec::new());
        let paths = BTreeSet::from_iter(paths.iter().flat_map(|it| files_at(&checkout.folder, it)));
        for path in &paths {
            let Some(file) = metadata_inside(&checkout.folder, path) else { continue };
            if !file.is_file() || !(1..=MAX_PAYLOAD as u64).contains(&file.len()) {
                continue;
            }

            if file.len() <= MAX_TEXT_FILE
                && let Ok(text) = std::fs::read_to_string(checkout.folder.join(path))
            {
                if is_commonplace(path, &text) {
                    continue;
                }
                self.texts.extend(secret_texts(&text).map(|it| (it.to_owned(), path.clone())));
            }

            // git reads a path from each line, and unquotes one that begins with a quotation mark.
            let name = path.as_os_str().as_bytes();
            if !name.contains(&b'\n') {
                input.extend([b"./", name, b"\n"].concat());
                files.push(path.clone());
            }
        }

        if !files.is_empty() {
            let hashes =
                checkout.git(&["hash-object", "--stdin-paths"]).input(input).text().await?;
            self.files.extend(hashes.lines().map(String::from).zip(files));
        }
        Ok(())
    }
}

fn may_be_secret(path: &Path) -> bool {
    !is_generated(path) && !path.iter().any(|name| PUBLIC_FOLDERS.iter().any(|it| name == *it))
}

/// `path`, or the first files below it that may be secret. It follows no link.
fn files_at(root: &Path, path: &Path) -> Vec<PathBuf> {
    let (mut files, mut waiting) = (Vec::new(), VecDeque::from([path.to_owned()]));
    while files.len() < MAX_FOLDER_FILES
        && let Some(path) = waiting.pop_front()
    {
        if !may_be_secret(&path) {
            continue;
        }

        if !metadata_inside(root, &path).is_some_and(|it| it.is_dir()) {
            files.push(path);
        } else if let Ok(entries) = root.join(&path).read_dir() {
            waiting.extend(entries.flatten().map(|entry| path.join(entry.file_name())));
        }
    }
    files
}

/// Whether a file of the command may have the same text by chance, such as `{}` or a version.
fn is_commonplace(path: &Path, text: &str) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_named = name.starts_with(".env") || is_secret_name(&name);
    let min_length = if is_named { MIN_VALUE_WITH_DIGIT } else { MIN_TEXT };
    text.trim().len() < min_length && !text.lines().any(|line| secret_value(line).is_some())
}

/// Compares whole words, so `TOKENIZER` and `AUTHOR` are no secrets, and `clientSecret` is one.
fn is_secret_name(name: &str) -> bool {
    let (mut spaced, mut previous) = (String::new(), ' ');
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && previous.is_ascii_lowercase() {
            spaced.push(' ');
        }
        spaced.push(letter.to_ascii_lowercase());
        previous = letter;
    }

    spaced.split(|it: char| !it.is_ascii_alphabetic()).any(|word| {
        SECRET_WORDS.contains(&word) || SECRET_ENDINGS.iter().any(|end| word.ends_with(end))
    })
}

/// The secret values in a file, and then its whole text. Other settings, such as a port, are often
/// repeated in code.
fn secret_texts(text: &str) -> impl Iterator<Item = &str> {
    let whole = Some(text.trim()).filter(|whole| whole.len() >= MIN_VALUE_WITH_DIGIT);
    text.lines().filter_map(secret_value).chain(whole).filter(|it| !it.contains('\0'))
}

/// The value of a line such as `API_KEY=value` or `"token": "value",`, or a URL with a password.
fn secret_value(line: &str) -> Option<&str> {
    let (name, value) = match line.split_once('=') {
        // Otherwise the sign belongs to the value, as in base64.
        Some((name, value)) if !name.contains(": ") => (name, value),
        _ => line.split_once(':')?,
    };
    let value = value.split_whitespace().next()?.trim_matches(['"', '\'', ',']);

    // Such as a limit or a lifetime.
    if value.chars().all(|it| it.is_ascii_digit() || matches!(it, '.' | '_')) {
        return None;
    }

    let has_password = value.contains("://") && value.contains('@');
    let is_named = is_secret_name(name) && !value.contains("://");
    let has_digit = value.contains(|it: char| it.is_ascii_digit());
    let min_length = if has_digit { MIN_VALUE_WITH_DIGIT } else { MIN_TEXT };
    ((is_named || has_password) && value.len() >= min_length).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_secret_by_its_name_or_its_password_unless_it_is_an_ordinary_word() {
        for (line, secret) in [
            ("API_KEY=made-up-123", Some("made-up-123")),
            ("export TOKEN='made-up-123' # for tests", Some("made-up-123")),
            (r#"  "clientSecret": "bWFkZS11cA1==","#, Some("bWFkZS11cA1==")),
            ("//registry.example.org/:_authToken=made-up-123", Some("made-up-123")),
            ("DATABASE=postgres://ada:pw@db/shop", Some("postgres://ada:pw@db/shop")),
            ("DATABASE=postgres://localhost:5432/shop", None),
            ("AUTH_URL=http://localhost:3000", None),
            ("POSTGRES_PASSWORD=postgres", None),
            ("API_KEY=", None),
            ("PGPASSWORD=made-up-123", Some("made-up-123")),
            ("TOKENIZER_MODEL=gpt-4o-mini", None),
            ("MAX_TOKENS=10000000", None),
            ("TOKEN_LIFETIME=86400000", None),
            ("AUTHOR_EMAIL=ada1815@example.org", None),
        ] {
            assert_eq!(secret_value(line), secret, "{line}");
        }
    }

    #[test]
    fn a_short_file_is_secret_only_by_its_name_or_a_secret_value() {
        for (name, text, is_secret) in [
            ("local.json", "{}\n", false),
            ("secrets.json", "{}\n", false),
            (".python-version", "3.13.11\n", false),
            (".token", "made-up-123", true),
            (".env", "PW=made-up\n", true),
            ("local", "KEY=made-up1\n", true),
        ] {
            assert_eq!(is_commonplace(Path::new(name), text), !is_secret, "{name}");
        }
    }
}
