//! The options of `expose` and `reach`, which `service install` takes too, and the stored secret of
//! a URL.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, value_parser};
use knhk_mesh::storage::text_file;
use knhk_mesh_gateway::{Forwarder, PoolOptions};

use crate::control::{check_name, socket};
use crate::failure::{Code, Failure, Local};
use crate::flags::{ConnectionFlags, duration, millis};

/// The length of a secret, in hexadecimal digits.
const SECRET_DIGITS: usize = 32;

#[derive(Debug, Args)]
pub(crate) struct Expose {
    /// Name of the agent
    pub(crate) name: String,
    /// URL of the server, which begins with http://
    pub(crate) url: String,
    /// How many calls the server takes at a time, from all callers together [default: any number]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=65_535))]
    pub(crate) concurrency: Option<u32>,
    #[command(flatten)]
    pub(crate) connection: ConnectionFlags,
}

#[derive(Debug, Args)]
pub(crate) struct Reach {
    /// The agent of the server: NAME, or NAME@NODE
    pub(crate) name: String,
    /// Listen on this port, and keep the same URL after each restart
    #[arg(long, value_parser = value_parser!(u16).range(1..))]
    pub(crate) port: Option<u16>,
    /// Replace the secret in that URL
    #[arg(long, requires = "port")]
    pub(crate) new_secret: bool,
    /// Use all servers with this name; each call goes to the least busy one
    #[arg(long)]
    pool: bool,
    /// Also use the server of this limited member, which then sees the calls; can be repeated
    #[arg(long, value_name = "NODE", requires = "pool", value_delimiter = ',')]
    with: Vec<String>,
    /// How long a call waits for a free slot [default: 60s]
    #[arg(long, value_name = "D", requires = "pool", value_parser = duration)]
    wait: Option<Duration>,
    /// How many calls wait [default: 1024]
    #[arg(long, value_name = "N", requires = "pool")]
    #[arg(value_parser = value_parser!(u32).range(1..=8_192))]
    max_waiting: Option<u32>,
    /// The agent in whose name the calls are made [default: the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    pub(crate) as_agent: Option<String>,
    /// Call with the name and the rights of the agent token in this file
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) connection: ConnectionFlags,
}

impl Reach {
    /// The name of the agent, without its node.
    pub(crate) fn agent(&self) -> Result<&str, Failure> {
        let (agent, node) = self.name.split_once('@').unzip();
        let agent = agent.unwrap_or(&self.name);
        check_name(agent)?;
        if node.is_some() && self.pool {
            let help = format!("use `reach {agent} --pool`, or leave out --pool");
            return Err(Failure::new(
                Code::Usage,
                &"the name of a pool cannot include a node",
                &help,
            ));
        }
        Ok(agent)
    }

    pub(crate) fn pool(&self) -> Option<PoolOptions> {
        let mut pool = self.pool.then(PoolOptions::default)?;
        pool.with.clone_from(&self.with);
        pool.wait_ms = self.wait.map_or(pool.wait_ms, millis);
        pool.max_waiting = self.max_waiting.unwrap_or(pool.max_waiting);
        Some(pool)
    }

    /// The secret for this name and `port`, which is created if the data folder has none.
    pub(crate) fn secret(&self, port: u16) -> Result<String, Failure> {
        let folder = socket::named_folder(self.connection.data_dir.as_deref());
        let folder = folder.or_else(socket::default_data_dir).ok_or_else(|| {
            Failure::new(Code::Usage, &"this user has no home folder", "name one: --data-dir DIR")
        })?;
        let file = folder.join(format!("reach-{}-{port}.secret", self.agent()?));
        let failed = |why: &dyn std::fmt::Display, help| {
            Failure::new(Local::DataDir, &format!("{}: {why}", file.display()), help)
        };
        let replace = "--new-secret replaces it, and changes the URL";
        match text_file::read(&file) {
            _ if self.new_secret => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(failed(&error, replace)),
            Ok(text) => {
                let secret = text_file::content(text_file::without_bom(&text)).trim().to_owned();
                let is_valid = secret.len() == SECRET_DIGITS
                    && secret.bytes().all(|it| it.is_ascii_hexdigit());
                return is_valid.then_some(secret).ok_or_else(|| failed(&"it is damaged", replace));
            }
        }
        create_secret(&folder, &file)
            .map_err(|why| failed(&why, "name a folder that this user can write: --data-dir DIR"))
    }
}

fn create_secret(folder: &Path, file: &Path) -> io::Result<String> {
    let secret = Forwarder::new_secret()?;
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    text_file::write(file, &format!("{secret}\n"))?;
    // A unit of the system runs as the owner of the folder.
    if rustix::process::geteuid().is_root() {
        let owner = folder.metadata()?;
        lchown(file, Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(secret)
}
