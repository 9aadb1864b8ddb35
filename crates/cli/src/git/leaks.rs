//! Keeps the [secrets](super::secrets) of a worktree out of the work, which every member can read.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use memchr::memmem;

use super::change::{Change, Entry};
use super::command::{listed, refused, split_paths, with_nuls};
use super::findings::Findings;
use super::redaction::{REDACTED, Redactor, replace_secret};
use super::repository::GITLINK;
use super::task::Oid;
use super::worktree::Worktree;
use crate::failure::Failure;

/// A file of the command with a secret in it.
struct Leak {
    /// The file that the secret is from.
    source: PathBuf,
    /// The same file without the secret, unless it is an exact copy.
    redacted: Option<Entry>,
}

impl Worktree<'_> {
    /// For the secrets that the worktree has got so far.
    pub(crate) fn redactor(&self) -> Redactor {
        Redactor::new(self.secrets.texts.iter().map(|(text, _)| text.as_str()))
    }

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
                bytes = replace_secret(&bytes, text.as_bytes());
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
