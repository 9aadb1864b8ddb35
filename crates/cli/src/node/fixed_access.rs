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

use super::log::{Log, text};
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

/// Warns if all users can read the file with the token.
pub(crate) fn warn_if_public(log: Log, config: &NodeConfig) {
    let Some(file) = &config.http.token_file else { return };
    if fs::metadata(file).is_ok_and(|file| file.permissions().mode() & 0o004 != 0) {
        let fields = [("file", text(&file.display())), ("help", "use `chmod 600` on it".into())];
        log.warn("the token file is readable by all users", &fields);
    }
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
