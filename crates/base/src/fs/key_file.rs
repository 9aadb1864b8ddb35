//! The file that holds a node's secret key: comments and one line of base32. It is created for its
//! owner only, and refused if others may read it, except with the mode of a mounted secret. The
//! mode that `fsGroup` leaves is narrowed again. The comments hold the format version and the node
//! id, which serves as a checksum. A file with only the key line is accepted as well.
//!
//! A node that lost its data folder gets its records back from its peers before it writes. A new
//! key has no records, and the first node of a mesh has no peers. A second file, `node.key.unused`,
//! marks the key as new. It is created before the key file, and the first start removes it as soon
//! as the node's own state is on disk.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use data_encoding::BASE32_NOPAD;
use knhk_mesh_core::identity::{Keypair, NodeId, Signer};

use super::new_file::{NewFile, sync_folder_of};
use super::{StoreError, text_file};

/// Name of the key file inside a data folder.
pub const KEY_FILE: &str = "node.key";
/// The mode of a Kubernetes Secret with `fsGroup`, and of a systemd credential with an ACL. Both
/// are on read-only mounts, and the service reads them through the group bits.
#[cfg(unix)]
const MOUNTED_SECRET: u32 = 0o440;
/// The mode that the kubelet gives a key at each mount of a volume with `fsGroup`. It also sets the
/// setgid bit of the folders.
#[cfg(unix)]
const FS_GROUP_MODE: u32 = 0o660;
const SECRET_BYTES: usize = 32;
/// The prefix of the comment line with the node id.
const IDENTITY: &str = "# knhk-mesh identity of node ";
/// Suffix of the file that marks a key as unused.
const UNUSED: &str = ".unused";
const UNUSED_TEXT: &str = "\
# The key of this node has not been used yet. The node that starts with it removes this file.
# Do not bring it back with a backup: the node would not ask for its records.
";

/// A key, and whether it is new.
#[derive(Debug)]
pub enum Loaded {
    /// The key was read from the file.
    Loaded(Keypair),
    /// There was no file; a new key was written.
    Created(Keypair),
}

impl Loaded {
    /// Returns the key.
    #[must_use]
    pub fn into_keypair(self) -> Keypair {
        match self {
            Loaded::Loaded(keypair) | Loaded::Created(keypair) => keypair,
        }
    }
}

/// Why a key could not be read or created. No file was changed.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    /// Others than the owner may read or write the file.
    #[error(
        "{path} is readable by others (mode {mode:o}): run `chmod 600 {path}`, or mount it with \
         mode 0440"
    )]
    Exposed {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The file does not hold exactly one key, or not the one that its comment names.
    #[error(
        "{path} is damaged or holds no key: expected one line of 52 base32 characters, with the \
         key of the node that the comment names"
    )]
    Malformed {
        /// The file.
        path: PathBuf,
    },
    /// The file could not be read or written. If a newer release wrote it, the error has the kind
    /// [`io::ErrorKind::Unsupported`].
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The system returned no randomness for a new key.
    #[error("no randomness for a key: {0}")]
    Randomness(getrandom::Error),
}

/// Loads the key at `path`, or creates it. If several processes create it at the same time, all get
/// the same key. A crash leaves a complete file or none.
///
/// # Errors
/// Fails if the file cannot be read or created, is damaged, or is readable by others. An existing
/// file is never changed.
pub fn load_or_create(path: &Path) -> Result<Loaded, KeyFileError> {
    match load(path) {
        Err(KeyFileError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
        other => return other.map(Loaded::Loaded),
    }
    let keypair = fresh()?;
    match create(path, &keypair) {
        Ok(()) => Ok(Loaded::Created(keypair)),
        Err(source) if source.kind() == io::ErrorKind::AlreadyExists => {
            load(path).map(Loaded::Loaded)
        }
        Err(source) => Err(KeyFileError::Io { path: path.into(), source }),
    }
}

/// Writes `keypair` into a new file. It counts as a key that may have been used.
///
/// # Errors
/// [`KeyFileError::Io`], also if the file exists. It is not changed then.
pub fn save(path: &Path, keypair: &Keypair) -> Result<(), KeyFileError> {
    let mut text = text_of(keypair);
    let saved = NewFile::create(path)
        .and_then(|(new, mut file)| file.write_all(&text).and_then(|()| new.finish()));
    wipe(&mut text);
    saved.map_err(|source| KeyFileError::Io { path: path.into(), source })
}

/// Creates a key without a file.
///
/// # Errors
/// Fails if the operating system returns no random numbers.
pub fn fresh() -> Result<Keypair, KeyFileError> {
    let mut secret = [0; SECRET_BYTES];
    getrandom::fill(&mut secret).map_err(KeyFileError::Randomness)?;
    let keypair = Keypair::from_secret(&secret);
    wipe(&mut secret);
    Ok(keypair)
}

/// Creates the random secret of an invitation.
///
/// # Errors
/// Fails if the operating system returns no random numbers.
pub fn fresh_id() -> Result<[u8; 16], KeyFileError> {
    let mut id = [0; 16];
    getrandom::fill(&mut id).map_err(KeyFileError::Randomness)?;
    Ok(id)
}

/// Loads the key at `path`.
///
/// # Errors
/// [`KeyFileError`]; [`KeyFileError::Io`] also if there is no such file.
pub fn load(path: &Path) -> Result<Keypair, KeyFileError> {
    let failed = |source| KeyFileError::Io { path: path.into(), source };
    let file = File::open(path).map_err(failed)?;
    let mut text = text_file::read_from(&file, text_file::MAX_BYTES).map_err(failed)?;
    check_mode(path, &file).inspect_err(|_| wipe(&mut text))?;
    let keypair = parse(&text);
    let keypair = keypair.filter(|keypair| matches_comment(&text, &keypair.node_id()));
    let format = text_file::format_in(&text);
    wipe(&mut text);
    if let Some(found) = format.filter(|found| text_file::is_newer(*found, keypair.is_some())) {
        let known = text_file::FORMAT.into();
        let name = path.file_name().unwrap_or_default().into();
        let newer = StoreError::Version { path: name, found: found.into(), known };
        return Err(failed(io::Error::new(io::ErrorKind::Unsupported, newer)));
    }
    keypair.ok_or_else(|| KeyFileError::Malformed { path: path.into() })
}

/// Whether the comment names `node`, or no node at all. Another key has an entirely different id,
/// so if half of the id is right, only the comment is damaged.
fn matches_comment(text: &[u8], node: &NodeId) -> bool {
    let node = node.to_string();
    let mut lines = text.split(|byte| *byte == b'\n');
    lines.find_map(|line| line.strip_prefix(IDENTITY.as_bytes())).is_none_or(|named| {
        2 * named.iter().zip(node.as_bytes()).filter(|(a, b)| a == b).count() >= node.len()
    })
}

/// Whether the key of `node` at `path` was created by [`load_or_create`] and has never been used.
#[must_use]
pub fn is_unused(path: &Path, node: &NodeId) -> bool {
    let node = node.to_string();
    let text = super::text_file::read(mark_path(path));
    text.is_ok_and(|text| text.lines().any(|line| line == node))
}

/// Marks the key at `path` as used. This is durable on return.
///
/// # Errors
/// The system's error, for example in a read-only folder. The key then still counts as unused.
pub fn mark_used(path: &Path) -> io::Result<()> {
    fs::remove_file(mark_path(path)).and_then(|()| sync_folder_of(path))
}

fn mark_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(UNUSED);
    PathBuf::from(name)
}

fn parse(text: &[u8]) -> Option<Keypair> {
    let lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let mut keys = lines.filter(|line| !line.is_empty() && !line.starts_with(b"#"));
    let line = keys.next()?;
    if keys.next().is_some() || line.iter().any(u8::is_ascii_uppercase) {
        return None;
    }
    let mut upper = line.to_ascii_uppercase();
    let decoded = BASE32_NOPAD.decode(&upper);
    wipe(&mut upper);
    let mut secret = decoded.ok()?;
    let keypair = secret.first_chunk::<SECRET_BYTES>().map(Keypair::from_secret);
    let whole = secret.len() == SECRET_BYTES;
    wipe(&mut secret);
    if whole { keypair } else { None }
}

/// The text of the key file for `keypair`.
pub fn text_of(keypair: &Keypair) -> Vec<u8> {
    let (node, format) = (keypair.node_id(), text_file::head());
    let head = format!("{IDENTITY}{node}\n{format}# Secret: whoever reads it is the node.\n");
    let mut secret = keypair.secret();
    let mut key = BASE32_NOPAD.encode(&secret).into_bytes();
    key.make_ascii_lowercase();
    let text = [head.as_bytes(), &key, b"\n"].concat();
    wipe(&mut secret);
    wipe(&mut key);
    text
}

fn create(path: &Path, keypair: &Keypair) -> io::Result<()> {
    let node = keypair.node_id();
    let (new, mut file) = NewFile::create(path)?;
    let mut text = text_of(keypair);
    let written = file.write_all(&text);
    wipe(&mut text);
    written?;
    let mut mark = File::create(mark_path(path))?;
    mark.write_all(format!("{UNUSED_TEXT}{node}\n").as_bytes())?;
    mark.sync_all()?;
    new.finish()
}

#[cfg(unix)]
fn check_mode(path: &Path, file: &File) -> Result<(), KeyFileError> {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    let metadata =
        file.metadata().map_err(|source| KeyFileError::Io { path: path.into(), source })?;
    let mode = metadata.mode() & 0o777;
    if mode & 0o077 == 0 || mode == MOUNTED_SECRET {
        return Ok(());
    }
    let folder = path.parent().and_then(|folder| folder.join(".").metadata().ok());
    let is_of_volume =
        |folder: fs::Metadata| folder.mode() & 0o2000 != 0 && folder.gid() == metadata.gid();
    if mode == FS_GROUP_MODE
        && folder.is_some_and(is_of_volume)
        && file.set_permissions(fs::Permissions::from_mode(0o600)).is_ok()
    {
        return Ok(());
    }
    Err(KeyFileError::Exposed { path: path.into(), mode })
}

#[cfg(not(unix))]
fn check_mode(_path: &Path, _file: &File) -> Result<(), KeyFileError> {
    Ok(())
}

/// Overwrites a copy of the secret. The black box keeps the compiler from removing the write.
fn wipe(secret: &mut [u8]) {
    secret.fill(0);
    std::hint::black_box(secret);
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use tempfile::TempDir;

    fn key(folder: &TempDir) -> PathBuf {
        folder.path().join("node.key")
    }

    #[test]
    fn a_key_is_created_once_and_readable_by_its_owner_only() {
        let folder = TempDir::new().unwrap();
        let Loaded::Created(created) = load_or_create(&key(&folder)).unwrap() else {
            panic!("it was not created");
        };
        let mode = fs::metadata(key(&folder)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let Loaded::Loaded(loaded) = load_or_create(&key(&folder)).unwrap() else {
            panic!("it was created again");
        };
        assert_eq!(loaded.node_id(), created.node_id());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2, "no temporary file is left");
    }

    #[test]
    fn a_key_is_unused_until_it_is_marked_as_used() {
        let folder = TempDir::new().unwrap();
        let node = load_or_create(&key(&folder)).unwrap().into_keypair().node_id();
        load_or_create(&key(&folder)).unwrap();
        assert!(is_unused(&key(&folder), &node), "loading does not count as use");
        assert!(!is_unused(&key(&folder), &NodeId([1; 32])), "another key");
        mark_used(&key(&folder)).unwrap();
        load_or_create(&key(&folder)).unwrap();
        assert!(!is_unused(&key(&folder), &node));
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_key_that_others_can_read_is_refused_and_the_error_names_the_remedy() {
        let folder = TempDir::new().unwrap();
        load_or_create(&key(&folder)).unwrap();
        for mode in [0o640, 0o604, 0o660, 0o644, 0o444, 0o460] {
            fs::set_permissions(key(&folder), fs::Permissions::from_mode(mode)).unwrap();
            let error = load_or_create(&key(&folder)).unwrap_err();
            assert!(matches!(error, KeyFileError::Exposed { .. }));
            assert!(error.to_string().contains("chmod 600"));
        }
    }

    #[test]
    fn a_key_with_the_mode_of_a_mounted_secret_is_accepted() {
        let folder = TempDir::new().unwrap();
        let node = load_or_create(&key(&folder)).unwrap().into_keypair().node_id();
        fs::set_permissions(key(&folder), fs::Permissions::from_mode(0o440)).unwrap();
        assert_eq!(load(&key(&folder)).unwrap().node_id(), node);
    }

    #[test]
    fn a_file_without_exactly_one_key_is_refused_and_not_changed() {
        let folder = TempDir::new().unwrap();
        load_or_create(&key(&folder)).unwrap();
        let good = fs::read_to_string(key(&folder)).unwrap();
        let line = good.lines().last().unwrap().to_owned();
        let twice = format!("{good}{line}\n");
        for bad in ["", "# only words\n", "no key", &line[1..], &line.to_uppercase(), &twice] {
            fs::write(key(&folder), bad).unwrap();
            let refused = load_or_create(&key(&folder));
            assert!(matches!(refused, Err(KeyFileError::Malformed { .. })), "{bad}");
            assert_eq!(fs::read_to_string(key(&folder)).unwrap(), bad);
        }
    }

    #[test]
    fn no_flipped_bit_or_cut_gives_another_key_and_the_line_of_the_key_is_enough() {
        let folder = TempDir::new().unwrap();
        let node = load_or_create(&key(&folder)).unwrap().into_keypair().node_id();
        let whole = fs::read_to_string(key(&folder)).unwrap();
        let read = |bytes: &[u8]| {
            fs::write(key(&folder), bytes).unwrap();
            load(&key(&folder)).map(|keypair| keypair.node_id())
        };
        for at in 0..whole.len() {
            let flipped = (0..8).map(|bit| {
                let mut bytes = whole.clone().into_bytes();
                bytes[at] ^= 1 << bit;
                bytes
            });
            for bytes in flipped.chain([whole[..at].into()]) {
                match read(&bytes) {
                    Ok(found) => assert_eq!(found, node, "byte {at}"),
                    Err(error) => assert!(matches!(error, KeyFileError::Malformed { .. }), "{at}"),
                }
            }
        }
        for copy in [whole.lines().last().unwrap(), &whole.replace('\n', "\r\n")] {
            assert_eq!(read(copy.as_bytes()).unwrap(), node);
        }
        let newer = read(whole.replace("format 1", "format 2").as_bytes()).unwrap_err();
        assert!(newer.to_string().contains("newer release"), "{newer}");
    }

    #[test]
    fn a_missing_folder_is_an_error() {
        let folder = TempDir::new().unwrap();
        let missing = folder.path().join("none").join("node.key");
        assert!(matches!(load_or_create(&missing), Err(KeyFileError::Io { .. })));
    }
}
