//! Recognises private keys, and the data folders and keys of nodes, which the file tools refuse. It
//! goes by file names and contents, so it also finds those of other or stopped nodes, and copies.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use knhk_mesh::storage::text_file;
use knhk_mesh_gateway::AGENT_TOKEN_PREFIX;
use memchr::memmem;

/// A folder with both names of a pair is a data folder, or the folder of a fleet.
const MARKERS: [[&str; 2]; 7] = [
    ["state.redb", "others.log"],
    ["state.redb", "node.key"],
    ["membership", "node.key"],
    ["membership", "operator.key"],
    ["membership", "nodes"],
    ["node.key", "node.key.unused"],
    ["token", "control.sock.lock"],
];
/// Followed by [`ID_LEN`] characters of base 32, these begin a key file and the secret of a node of
/// a fleet. A backup with keys and a plain archive contain them too.
const KEY_STARTS: [&[u8]; 2] = [b"# knhk-mesh identity of node ", b"knhkn1"];
const ID_LEN: usize = 52;
/// A file is searched in blocks, which overlap by more than the longest match.
const BLOCK: usize = 1 << 20;
const OVERLAP: usize = 256;

/// The data folder or the folder of a fleet in which `path` lies, at any depth.
pub(super) fn node_folder_of(path: &Path) -> Option<&Path> {
    path.ancestors().skip(1).find(|folder| {
        let has = |name: &&str| folder.join(name).symlink_metadata().is_ok();
        MARKERS.iter().any(|pair| pair.iter().all(has))
    })
}

/// Whether `file` has another hard link, which may be in a data folder, and has the private mode of
/// the files there.
pub(super) fn is_private_link(file: &File) -> io::Result<bool> {
    file.metadata().map(|about| about.nlink() > 1 && about.mode() & 0o077 == 0)
}

/// Whether `file` contains a private key, a key or an agent token of any node, or a secret from the
/// data folder `own`. Blocks.
pub(super) fn contains_secret(file: &File, own: &Path) -> io::Result<bool> {
    let last_line = |name| Some(text_file::read(own.join(name)).ok()?.lines().last()?.to_owned());
    let secrets = ["token", "node.key", "operator.key"].into_iter().filter_map(last_line);
    let secrets: Vec<_> = secrets.filter(|secret| (16..OVERLAP).contains(&secret.len())).collect();
    let (mut buffer, mut offset) = (vec![0; BLOCK], 0);
    loop {
        let read = file.read_at(&mut buffer, offset)?;
        let block = &buffer[..read];
        if has_key(block)
            || has_pem_key(block)
            || has_agent_token(block)
            || secrets.iter().any(|secret| memmem::find(block, secret.as_bytes()).is_some())
        {
            return Ok(true);
        }
        if read <= OVERLAP {
            return Ok(false);
        }
        offset += (read - OVERLAP) as u64;
    }
}

/// The first line of a private key in PEM, also within a JSON string, as the review of a git task
/// finds it. Source code that only names such a line goes on with a quotation mark.
fn has_pem_key(bytes: &[u8]) -> bool {
    const BEGIN: &str = "-----BEGIN ";

    for at in memmem::find_iter(bytes, BEGIN) {
        let rest = &bytes[at + BEGIN.len()..];
        let is_label = |byte: &&u8| matches!(**byte, b'A'..=b'Z' | b'0'..=b'9' | b' ');
        let (label, rest) = rest.split_at(rest.iter().take_while(is_label).count());
        if !label.ends_with(b"PRIVATE KEY") && !label.ends_with(b"PRIVATE KEY BLOCK") {
            continue;
        }

        let Some(rest) = rest.strip_prefix(b"-----") else { continue };
        let ends_line = rest.iter().take_while(|byte| **byte != b'\n').all(u8::is_ascii_whitespace);
        if ends_line || rest.starts_with(b"\\n") || rest.starts_with(b"\\r") {
            return true;
        }
    }
    false
}

fn has_agent_token(bytes: &[u8]) -> bool {
    let mut rests = memmem::find_iter(bytes, AGENT_TOKEN_PREFIX)
        .map(|at| &bytes[at + AGENT_TOKEN_PREFIX.len()..]);
    rests.any(|rest| rest.get(..32).is_some_and(|hex| hex.iter().all(u8::is_ascii_hexdigit)))
}

fn has_key(bytes: &[u8]) -> bool {
    let is_id = |id: &[u8]| id.iter().all(|byte| matches!(byte, b'a'..=b'z' | b'2'..=b'7'));
    KEY_STARTS.iter().any(|start| {
        let mut ids = memmem::find_iter(bytes, start).map(|at| &bytes[at + start.len()..]);
        ids.any(|rest| rest.get(..ID_LEN).is_some_and(is_id))
    })
}
