//! The secret that the nodes of one user share, so that they need no invitation (ADR 0172).
//!
//! It never leaves the machine. A node shows only a MAC over values that are unique to one
//! connection, which is worthless on any other.

use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use knhk_mesh_core::identity::Keypair;
use ring::hmac;

use super::AdmissionError;
use crate::fs::key_file::{self, KeyFileError};

/// The folder of the key, below the home folder. It depends on no `XDG_*` variable, because cron,
/// systemd and MCP clients start programs without them. It is not `knhk-mesh`, in which the clients
/// take each entry for a data folder.
const FOLDER: &str = ".local/state/knhk-mesh-user";
const FILE: &str = "user.key";
const DOMAIN: &[u8] = b"knhk-mesh user proof v1\0";

/// Shows that one end of one connection has a [`UserKey`].
pub(crate) type UserProof = [u8; 32];

/// An end of a connection. Each has its own proof, so that none can return that of the other.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    Dialler,
    Acceptor,
}

/// The key of a user of this machine.
#[derive(Clone, Debug)]
pub struct UserKey(Arc<hmac::Key>);

impl UserKey {
    /// The key of the user who runs this process. Blocks on the disk.
    ///
    /// # Errors
    /// Fails like [`UserKey::of_home`].
    pub fn of_user() -> Result<Self, AdmissionError> {
        match std::env::home_dir() {
            Some(home) => Self::of_home(&home),
            None => Self::of_process(),
        }
    }

    /// The key below `home`, which is created if there is none. If this user does not own that
    /// folder or may not write there, it is [`UserKey::of_process`]. Blocks on the disk.
    ///
    /// # Errors
    /// Fails if the file is damaged, or others may know it. It is not changed then.
    pub fn of_home(home: &Path) -> Result<Self, AdmissionError> {
        // `sudo` may keep the home of another user, and many users may have `/` or `/tmp`.
        if !home.is_absolute() || !home.is_dir() || !is_own(home) {
            return Self::of_process();
        }

        let folder = home.join(FOLDER);
        let path = folder.join(FILE);
        if !path.exists() {
            match create(&folder, &path) {
                Ok(()) => {}
                // Another process was faster, and both use its key.
                Err(_) if path.exists() => {}
                Err(KeyFileError::Io { source, .. }) if is_unwritable(source.kind()) => {
                    return Self::of_process();
                }
                Err(why) => return Err(AdmissionError::UserKey(why)),
            }
        }

        if !is_own(&path) {
            let source = std::io::Error::other("it belongs to another user");
            return Err(AdmissionError::UserKey(KeyFileError::Io { path, source }));
        }
        key_file::load(&path).map(|key| Self::new(&key)).map_err(AdmissionError::UserKey)
    }

    /// A key that is only in memory, and the same for all nodes of this process.
    ///
    /// # Errors
    /// Fails if the operating system returns no random numbers.
    pub fn of_process() -> Result<Self, AdmissionError> {
        static KEY: OnceLock<UserKey> = OnceLock::new();
        if let Some(key) = KEY.get() {
            return Ok(key.clone());
        }

        let fresh = key_file::fresh().map_err(AdmissionError::UserKey)?;
        Ok(KEY.get_or_init(|| Self::new(&fresh)).clone())
    }

    pub(crate) fn new(secret: &Keypair) -> Self {
        UserKey(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, &secret.secret())))
    }

    /// The proof of the end with `role`. Only one connection may have this `binding`.
    pub(crate) fn prove(&self, role: Role, binding: &[u8]) -> UserProof {
        let tag = hmac::sign(&self.0, &statement(role, binding));
        std::array::from_fn(|at| tag.as_ref()[at])
    }

    /// Whether `proof` was made with this key. The comparison takes constant time.
    pub(crate) fn has_made(&self, proof: &UserProof, role: Role, binding: &[u8]) -> bool {
        hmac::verify(&self.0, &statement(role, binding), proof).is_ok()
    }
}

fn statement(role: Role, binding: &[u8]) -> Vec<u8> {
    [DOMAIN, &[role as u8], binding].concat()
}

/// Writes a new key. The file appears complete or not at all, and replaces none.
fn create(folder: &Path, path: &Path) -> Result<(), KeyFileError> {
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    let created = builder.recursive(true).create(folder);
    created.map_err(|source| KeyFileError::Io { path: folder.into(), source })?;

    key_file::save(path, &key_file::fresh()?)
}

const fn is_unwritable(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem)
}

#[cfg(unix)]
fn is_own(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    fs::metadata(path).is_ok_and(|found| found.uid() == rustix::process::geteuid().as_raw())
}

#[cfg(not(unix))]
fn is_own(path: &Path) -> bool {
    fs::metadata(path).is_ok()
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::sync::Barrier;

    use tempfile::TempDir;

    use super::*;

    fn proof(key: &UserKey) -> UserProof {
        key.prove(Role::Dialler, b"one connection")
    }

    #[test]
    fn nodes_that_start_at_once_get_one_key_which_only_their_user_reads() {
        let home = TempDir::new().unwrap();
        let barrier = Barrier::new(8);
        let start = || {
            barrier.wait();
            proof(&UserKey::of_home(home.path()).unwrap())
        };
        let proofs: Vec<UserProof> = std::thread::scope(|scope| {
            let starts: Vec<_> = (0..8).map(|_| scope.spawn(start)).collect();
            starts.into_iter().map(|start| start.join().unwrap()).collect()
        });

        assert_eq!(proofs, [proof(&UserKey::of_home(home.path()).unwrap()); 8]);
        assert_ne!(proofs[0], proof(&UserKey::of_process().unwrap()));
        let folder = home.path().join(FOLDER);
        assert_eq!(fs::metadata(folder.join(FILE)).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(folder).unwrap().count(), 1);
    }

    #[test]
    fn without_a_home_the_nodes_of_a_process_share_a_key() {
        let folder = TempDir::new().unwrap();
        let shared = proof(&UserKey::of_process().unwrap());

        for home in [&*folder.path().join("missing"), Path::new("relative"), Path::new("/dev/null")]
        {
            assert_eq!(proof(&UserKey::of_home(home).unwrap()), shared, "{home:?}");
        }
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_exposed_or_damaged_key_is_refused_with_the_remedy_and_kept() {
        let home = TempDir::new().unwrap();
        UserKey::of_home(home.path()).unwrap();
        let path = home.path().join(FOLDER).join(FILE);
        let refusal = || UserKey::of_home(home.path()).unwrap_err().to_string();

        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(refusal().contains("chmod 600"), "{}", refusal());

        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(&path, "no key").unwrap();
        assert!(refusal().contains("user.key") && refusal().contains("delete"), "{}", refusal());
        assert_eq!(fs::read_to_string(&path).unwrap(), "no key");
    }

    #[test]
    fn a_proof_holds_for_one_key_one_end_and_one_connection() {
        let [key, other] = [1, 2].map(|secret| UserKey::new(&Keypair::from_secret(&[secret; 32])));
        let proof = proof(&key);

        assert!(key.has_made(&proof, Role::Dialler, b"one connection"));
        assert!(!other.has_made(&proof, Role::Dialler, b"one connection"));
        assert!(!key.has_made(&proof, Role::Acceptor, b"one connection"));
        assert!(!key.has_made(&proof, Role::Dialler, b"another one"));
    }
}
