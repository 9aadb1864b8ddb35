//! Refuses commits that would not fit into memory or on a disk. Trees can repeat each other, so a
//! kilobyte can name a billion files.

use std::collections::{BTreeSet, HashMap};

use data_encoding::HEXLOWER;

use super::command::refused;
use super::repository::{Extent, Repository};
use super::task::Oid;
use crate::failure::Failure;

/// How much more than the clone's HEAD a commit may have.
const MAX_GROWTH: Extent = Extent { entries: 200_000, bytes: 2 << 30 };
const MAX_COMMITS: usize = 10_000;
const MAX_DEPTH: usize = 200;
const MAX_CACHED: usize = 500_000;

/// A tree with the extent of its own entries.
struct Tree {
    own: Extent,
    subtrees: Vec<String>,
}

fn too_large(what: &str) -> Failure {
    refused(
        &format!("its commits have {what}"),
        "check who has made them, with `knhk-mesh task show`",
    )
}

impl Repository {
    /// Checks `tip`, and with `since` all commits after that.
    pub(super) async fn check_extent(&self, tip: &Oid, since: Option<&Oid>) -> Result<(), Failure> {
        let range = since.map_or_else(|| "--no-walk".into(), |since| format!("^{}", &**since));
        let listed = self.git(&["rev-list", "--format=%T", tip, &range]).bounded().text().await?;
        let roots = BTreeSet::from_iter(listed.lines().filter(|it| !it.starts_with("commit ")));
        if listed.lines().count() > 2 * MAX_COMMITS {
            return Err(too_large(&format!("more than {MAX_COMMITS} ancestors after the base")));
        }
        let head = self.git(&["rev-parse", "--verify", "HEAD^{tree}"]).text().await.ok();
        let wanted = roots
            .iter()
            .map(|it| format!("{it}\n"))
            .chain(head.iter().map(|it| format!("^{it}\n")));
        let list = self.git(&[
            "rev-list",
            "--objects",
            "--no-object-names",
            "--missing=allow-any",
            "--stdin",
        ]);
        let new = list.input(wanted.collect::<String>()).bounded().bytes().await?;
        let sizes = self
            .git(&["cat-file", "--batch-check=%(objectname) %(objectsize)"])
            .input(new)
            .bounded()
            .text()
            .await?;
        let sizes = sizes.lines().filter_map(|line| line.split_once(' '));
        let sizes = HashMap::from_iter(sizes.map(|(oid, size)| (oid, size.parse().unwrap_or(0))));
        // Jobs share the cache, and another one may clear it meanwhile.
        let mut known = self.extents.take();
        let trees =
            self.read_trees(roots.iter().copied().chain(head.as_deref()), &sizes, &known).await?;
        let usual = head.and_then(|head| measure(&head, &trees, &mut known, 0)).unwrap_or_default();
        let fits = |it: Extent| {
            it.entries <= usual.entries + MAX_GROWTH.entries && it.bytes <= MAX_GROWTH.bytes
        };
        let all_fit =
            roots.iter().all(|root| measure(root, &trees, &mut known, 0).is_some_and(fits));
        if known.len() < MAX_CACHED {
            self.extents.replace(known);
        }
        all_fit.then_some(()).ok_or_else(|| too_large("over 200,000 files or 2 GiB more than HEAD"))
    }

    /// Reads each tree below `roots` once, unless it is `known`.
    async fn read_trees(
        &self,
        roots: impl Iterator<Item = &str>,
        sizes: &HashMap<&str, u64>,
        known: &HashMap<String, Extent>,
    ) -> Result<HashMap<String, Tree>, Failure> {
        let (mut trees, mut wanted) =
            (HashMap::new(), BTreeSet::from_iter(roots.map(String::from)));
        for _ in 0..MAX_DEPTH {
            wanted.retain(|oid| !known.contains_key(oid) && !trees.contains_key(oid));
            if wanted.is_empty() {
                break;
            }
            let input: String =
                std::mem::take(&mut wanted).iter().flat_map(|oid| [oid, "\n"]).collect();
            let read = self.git(&["cat-file", "--batch"]).input(input).bounded().bytes().await?;
            let mut rest = &read[..];
            while let Some((oid, tree)) = next_tree(&mut rest, sizes) {
                wanted.extend(tree.subtrees.iter().cloned());
                trees.insert(oid, tree);
            }
        }
        Ok(trees)
    }
}

/// Reads one tree from the output of `git cat-file --batch`.
fn next_tree(rest: &mut &[u8], sizes: &HashMap<&str, u64>) -> Option<(String, Tree)> {
    let (header, after) = rest.split_at(memchr::memchr(b'\n', rest)?);
    let (oid, size) = str::from_utf8(header).ok()?.split_once(" tree ")?;
    let (mut entries, after) = after[1..].split_at_checked(size.parse().ok()?)?;
    *rest = after.get(1..)?;
    let mut tree = Tree { own: Extent::default(), subtrees: Vec::new() };
    while let Some(end) = memchr::memchr(0, entries) {
        let (hash, later) = entries[end + 1..].split_at_checked(oid.len() / 2)?;
        let hash = HEXLOWER.encode(hash);
        tree.own.entries += 1;
        tree.own.bytes = tree.own.bytes.saturating_add(sizes.get(&*hash).copied().unwrap_or(0));
        let mode =
            entries.split(|byte| *byte == b' ').next().and_then(|it| str::from_utf8(it).ok());
        if u32::from_str_radix(mode?, 8).ok()? & 0o170_000 == 0o040_000 {
            tree.subtrees.push(hash);
        }
        entries = later;
    }
    Some((oid.into(), tree))
}

/// Returns `None` for a tree that is missing or too deep.
fn measure(
    oid: &str,
    trees: &HashMap<String, Tree>,
    known: &mut HashMap<String, Extent>,
    depth: usize,
) -> Option<Extent> {
    if let Some(extent) = known.get(oid) {
        return Some(*extent);
    }
    if depth >= MAX_DEPTH {
        return None;
    }

    let Tree { own, subtrees } = trees.get(oid)?;
    let mut sum = *own;
    for subtree in subtrees {
        let Extent { entries, bytes } = measure(subtree, trees, known, depth + 1)?;
        sum = Extent {
            entries: sum.entries.saturating_add(entries),
            bytes: sum.bytes.saturating_add(bytes),
        };
    }
    known.insert(oid.into(), sum);
    Some(sum)
}
