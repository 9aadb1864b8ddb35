//! A fixed HTTP port and token on loopback (`http.port`, `http.token_file`). Programs rely on both,
//! so the node does not start if it cannot use them.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use knhk_mesh::config_file::NodeConfig;
use knhk_mesh::storage::text_file;
use knhk_mesh_gateway::{Loopback, Token};
use tokio::net::TcpListener;

use crate::failure::{Failure, Local};

#[derive(Default)]
pub(crate) struct FixedAccess {
    listener: Option<TcpListener>,
    token: Option<Token>,
    token_file: Option<PathBuf>,
}

impl FixedAccess {
    pub(crate) async fn open(config: &NodeConfig) -> Result<Self, Failure> {
        let token_file = config.http.token_file.clone();
        let listener = match config.http.port {
            0 => None,
            port => {
                let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
                Some(bound.map_err(|error| no_port(port, &error, token_file.as_deref()))?)
            }
        };
        let token = token_file.as_deref().map(token_in).transpose()?;
        Ok(FixedAccess { listener, token, token_file })
    }

    /// Whether anything is fixed.
    pub(super) fn is_wanted(&self) -> bool {
        self.listener.is_some() || self.token.is_some()
    }

    /// Whether the token comes from the file at `path`.
    pub(super) fn is_read_from(&self, path: &Path) -> bool {
        let own = self.token_file.as_ref().and_then(|file| file.canonicalize().ok());
        own.is_some() && own == path.canonicalize().ok()
    }

    pub(super) fn apply_to(self, loopback: Loopback) -> io::Result<Loopback> {
        let loopback = self.token.into_iter().fold(loopback, Loopback::with_token);
        self.listener.into_iter().try_fold(loopback, Loopback::with_port)
    }
}

/// Whether all users can read `file`, which needs a way through each folder above it.
fn is_public(file: &Path) -> bool {
    let Ok(file) = file.canonicalize() else { return false };
    others_may(&file, 0o004) && file.ancestors().skip(1).all(|folder| others_may(folder, 0o001))
}

fn others_may(path: &Path, permission: u32) -> bool {
    fs::metadata(path).is_ok_and(|about| about.permissions().mode() & permission != 0)
}

fn no_port(port: u16, error: &io::Error, token_file: Option<&Path>) -> Failure {
    let mut help = "choose another port with --http-port, or 0 for any free one".to_owned();
    if error.kind() != io::ErrorKind::AddrInUse {
        let message = format!("cannot listen on 127.0.0.1:{port} (http.port): {error}");
        return Failure::new(Local::Bind, &message, &help);
    }
    if let Some(file) = token_file.filter(|file| file.exists()) {
        let file = file.display();
        help = format!(
            "{help}. If you do not trust what listens there, delete {file}: clients may \
            have sent it the token"
        );
    }
    let message = format!("another program listens on 127.0.0.1:{port} (http.port)");
    Failure::new(Local::Bind, &message, &help)
}

/// Reads the token in `file`, which is made if it is missing. No error repeats its content.
fn token_in(file: &Path) -> Result<Token, Failure> {
    let failed = |why: &dyn std::fmt::Display, help| {
        let message = format!("{} (http.token_file): {why}", file.display());
        Failure::new(Local::BadConfiguration, &message, help)
    };
    let read =
        create_if_missing(file).and_then(|()| text_file::read_bytes(file, text_file::MAX_BYTES));
    let bytes = read.map_err(|error| {
        failed(&error, "name a file that this user can read or create").caused_by(&error)
    })?;

    if is_public(file) {
        let help = "run `chmod o-r` on it, or delete it, and the node makes a new token";
        return Err(failed(&"all users can read this file, and use the node with its token", help));
    }

    str::from_utf8(bytes.trim_ascii()).ok().and_then(Token::new).ok_or_else(|| {
        let why = "a token must have 16 to 256 ASCII characters, and no spaces";
        failed(&why, "name a file that does not exist, and the node makes a token")
    })
}

fn create_if_missing(file: &Path) -> io::Result<()> {
    if file.exists() {
        return Ok(());
    }
    let secret = knhk_mesh::key_file::fresh_id().map_err(io::Error::other)?;
    let mut new = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?;
    new.write_all(format!("{:032x}", u128::from_be_bytes(secret)).as_bytes())?;
    new.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_that_all_users_can_read_is_refused() {
        // The folder in `TMPDIR` may be private.
        let folder = tempfile::tempdir_in("/tmp").unwrap();
        let file = folder.path().join("token");
        fs::write(&file, "a-token-of-enough-characters").unwrap();

        for (of_folder, of_file, is_accepted) in
            [(0o755, 0o644, false), (0o755, 0o640, true), (0o700, 0o644, true)]
        {
            fs::set_permissions(folder.path(), fs::Permissions::from_mode(of_folder)).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(of_file)).unwrap();
            assert_eq!(token_in(&file).is_ok(), is_accepted, "{of_folder:o} {of_file:o}");
        }
    }
}
