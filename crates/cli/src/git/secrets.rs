//! Keeps the secrets that the worker has put into a worktree out of the work, which every member
//! can read. They are in the ignored files from `.worktreeinclude` and from `--setup`.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use memchr::memmem;

use super::change::{Change, Entry};
use super::checkout::Checkout;
use super::command::{listed, refused, split_paths, with_nuls};
use super::findings::Findings;
use super::include::is_generated;
use super::private::metadata_inside;
use super::repository::GITLINK;
use super::task::Oid;
use super::worktree::Worktree;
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
/// What unfinished work has in place of a secret. No program has this word by chance.
const REDACTED: &str = "KNHK_MESH_REDACTED";

#[derive(Default)]
pub(super) struct Secrets {
    /// The path of each secret file, by the hash of its contents.
    files: HashMap<String, PathBuf>,
    /// What no other file may contain, and the file that it is from.
    texts: Vec<(String, PathBuf)>,
}

/// A file of the command with a secret in it.
struct Leak {
    /// The file that the secret is from.
    source: PathBuf,
    /// The same file without the secret, unless it is an exact copy.
    redacted: Option<Entry>,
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

impl Worktree<'_> {
    /// Returns `tree` without secrets. A new file that is only a copy is left out, like the
    /// original. Any other file would be incomplete without its secret, so that is a flaw.
    pub(super) async fn without_secrets(
        &self,
        tree: Oid,
        found: &mut Findings,
    ) -> Result<Oid, Failure> {
        if self.secrets.files.is_empty() {
            return Ok(tree);
        }

        let tree = self.without_secret_names(tree, found).await?;
        let changes = self.checkout.diff(&self.start, &tree).await?;
        let leaks = self.leaks(&changes).await?;
        let (mut mended, mut copies) = (Vec::new(), Vec::new());
        for change in &changes {
            let Some(file) = &change.new else { continue };
            let Some(Leak { source, redacted }) = leaks.get(&file.oid) else { continue };

            if redacted.is_none() && change.old.is_none() {
                copies.push(change.path.clone());
            } else {
                found.refuse(has_secret_from(&change.path, source));
            }

            let redacted = redacted.clone().map(|it| it.with_mode(file.mode.clone()));
            mended.push(Change { new: redacted.or_else(|| change.old.clone()), ..change.clone() });
        }

        // Without a change there is no result, whose note could name them.
        if !copies.is_empty() && copies.len() == changes.len() {
            let message = format!(
                "the command has only copied a secret file of the worker, which is left out: {}",
                listed(&copies)
            );
            found.refuse(refused(&message, "write that file with made-up values"));
        }
        found.note("a copy of a secret file of the worker, so not in the branch", &copies);
        self.checkout.patched(&tree, &mended).await
    }

    /// Renames the new files whose paths have a secret.
    async fn without_secret_names(&self, tree: Oid, found: &mut Findings) -> Result<Oid, Failure> {
        let mut renamed = Vec::new();
        for change in self.checkout.diff(&self.start, &tree).await? {
            if change.old.is_none()
                && let Some((name, source)) =
                    self.redacted(change.path.as_os_str().as_bytes()).await?
            {
                let path = PathBuf::from(OsStr::from_bytes(&name));
                found.refuse(has_secret_from(&path, &source));
                renamed.push(change.clone().reversed());
                renamed.push(Change { path, ..change });
            }
        }
        self.checkout.patched(&tree, &renamed).await
    }

    /// Refuses the work of an earlier attempt while it has a placeholder for a secret.
    pub(super) async fn check_placeholders(
        &self,
        tree: &Oid,
        found: &mut Findings,
    ) -> Result<(), Failure> {
        if !self.is_resumed {
            return Ok(());
        }

        let word = format!("-S{REDACTED}");
        let search = self.checkout.git(&["diff-tree", "-r", "-z", "--name-only", "--text", &word]);
        let in_contents = search.arguments([&*self.start, &**tree]).paths().await?;
        let mut paths = Vec::new();
        for Change { path, new, .. } in self.checkout.diff(&self.start, tree).await? {
            let is_in_name = path.to_string_lossy().contains(REDACTED);
            if new.is_some() && (is_in_name || in_contents.contains(&path)) {
                paths.push(path);
            }
        }

        if !paths.is_empty() {
            let message = format!("{} still has {REDACTED} in place of a secret", listed(&paths));
            found.refuse(refused(&message, "replace that word, or remove the file"));
        }
        Ok(())
    }

    /// The notes and the flaw name files, and are sent too.
    pub(super) async fn redact_findings(&self, found: &mut Findings) -> Result<(), Failure> {
        let flaw = found.flaw.as_mut().map(|flaw| &mut flaw.message);
        for text in found.notes.iter_mut().chain(flaw) {
            if let Some((redacted, _)) = self.redacted(text.as_bytes()).await? {
                *text = String::from_utf8_lossy(&redacted).into_owned();
            }
        }
        Ok(())
    }

    /// Whether the command's own commits up to `head`, which make these `changes`, have a secret
    /// anywhere: in a file, a link, a path, a message or the name of an author.
    pub(super) async fn has_secret(&self, head: &Oid, changes: &[Change]) -> Result<bool, Failure> {
        if self.secrets.files.is_empty() {
            return Ok(false);
        }

        let commits = self.checkout.git(&["rev-list", head, "--not", &self.start]).bytes().await?;
        let mut texts = self.checkout.git(&["cat-file", "--batch"]).input(commits).bytes().await?;
        texts.extend(with_nuls(changes.iter().map(|change| &change.path)));
        Ok(self.redacted(&texts).await?.is_some() || !self.leaks(changes).await?.is_empty())
    }

    /// If `bytes` have secrets: the same without them, and the file that the first is from.
    async fn redacted(&self, bytes: &[u8]) -> Result<Option<(Vec<u8>, PathBuf)>, Failure> {
        let (mut bytes, mut leaked) = (bytes.to_vec(), None);
        for (text, source) in &self.secrets.texts {
            if memmem::find(&bytes, text.as_bytes()).is_some() && !self.start_has_text(text).await?
            {
                bytes = redact(&bytes, text.as_bytes());
                leaked.get_or_insert_with(|| source.clone());
            }
        }
        Ok(leaked.map(|source| (bytes, source)))
    }

    /// The new files and links among `changes` that have a secret, by their hashes. What the start
    /// of the attempt has is no secret, as when `.env` is a copy of a committed `.env.example`.
    async fn leaks(&self, changes: &[Change]) -> Result<HashMap<String, Leak>, Failure> {
        let (mut leaks, mut others) = (HashMap::new(), HashMap::new());
        for file in changes.iter().filter_map(|it| it.new.as_ref()).filter(|it| it.mode != GITLINK)
        {
            if let Some(source) = self.secrets.files.get(&file.oid)
                && !self.start_has_file(file).await?
            {
                leaks.insert(file.oid.clone(), Leak { source: source.clone(), redacted: None });
            } else {
                others.insert(file.oid.as_str(), file);
            }
        }

        for file in self.candidates(&others).await? {
            let contents = self.checkout.contents(file).await?;
            if let Some((contents, source)) = self.redacted(&contents).await? {
                let redacted = Some(self.checkout.store(&file.mode, contents).await?);
                leaks.insert(file.oid.clone(), Leak { source, redacted });
            }
        }
        Ok(leaks)
    }

    /// The `files` that have the longest line of a secret text. One search by git saves reading
    /// each of them.
    async fn candidates<'e>(
        &self,
        files: &HashMap<&str, &'e Entry>,
    ) -> Result<Vec<&'e Entry>, Failure> {
        let longest =
            self.secrets.texts.iter().filter_map(|it| it.0.lines().max_by_key(|it| it.len()));
        let patterns = Vec::from_iter(BTreeSet::from_iter(longest)).join("\n");
        if files.is_empty() || patterns.is_empty() {
            return Ok(Vec::new());
        }

        // In this tree, the name of a file is its hash.
        let listing: String =
            files.keys().flat_map(|it| ["100644 blob ", it, "\t", it, "\n"]).collect();
        let tree = self.checkout.git(&["mktree"]).input(listing).oid().await?;
        let search = self.checkout.git(&["grep", "-l", "-z", "--text", "-F", "-f", "-", &tree]);
        let names = split_paths(&search.input(patterns).code_and_bytes().await?.1);
        let hashes = names.iter().filter_map(|name| name.to_str()?.rsplit(':').next());
        Ok(hashes.filter_map(|hash| files.get(hash).copied()).collect())
    }

    async fn start_has_file(&self, file: &Entry) -> Result<bool, Failure> {
        let (empty, option) =
            (self.checkout.empty_tree().await?, format!("--find-object={}", file.oid));
        let search = self.checkout.git(&["diff-tree", "-r", &option, &empty, &self.start]);
        Ok(!search.bytes().await?.is_empty())
    }

    /// Whether one file of the start has all lines of `text`.
    async fn start_has_text(&self, text: &str) -> Result<bool, Failure> {
        let search =
            self.checkout.git(&["grep", "-q", "-F", "--all-match", "-f", "-", &self.start]);
        Ok(search.input(text).code_and_bytes().await?.0 == 0)
    }
}

fn has_secret_from(path: &Path, source: &Path) -> Failure {
    let message = format!(
        "{} has a secret from the worker's {}, which is not sent",
        path.display(),
        source.display()
    );
    refused(&message, "read it from that file, or write a made-up value")
}

fn redact(contents: &[u8], secret: &[u8]) -> Vec<u8> {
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
