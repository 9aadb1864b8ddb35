//! `cert`: makes the certificates of a mesh with `admission: ca`. Only DIR/ca.key is secret.
//!
//! ```text
//!   cert ca ──► DIR/ca.key (secret), DIR/ca.crt (for every node)
//!   cert issue NODE, cert rotate FILE ──► the certificate of a node
//! ```

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use knhk_mesh::admission::authority::{
    Authority, CertificateError, Description, describe, rights_in,
};
use knhk_mesh::identity::{MeshId, NodeId, Signer};
use knhk_mesh::{Rights, key_file};
use serde_json::{Value as Json, json};

use crate::failure::{Code, Failure, Local};
use crate::flags::MemberRights;
use crate::operator::key::{self, WhichMesh, days, now};
use crate::operator::keygen;
use crate::output::terminal::escaped;
use crate::output::{eprint, stdout};

const KEY: &str = "ca.key";
const CERTIFICATE: &str = "ca.crt";

/// Options of `cert`.
#[derive(Debug, Args)]
pub(crate) struct Cert {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a CA: its secret key DIR/ca.key, and DIR/ca.crt, which every node needs
    ///
    /// Prints the id of the key. Set mesh.admission_key to it, so that the same key can sign
    /// denials.
    Ca {
        /// Folder of the authority
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Name of the authority in certificates
        #[arg(long, value_name = "NAME", default_value = "knhk-mesh authority")]
        name: String,
        /// Days that the authority is valid
        #[arg(long, value_name = "N", default_value_t = 3_650, value_parser = days_from)]
        days: u32,
    },
    /// Issue the certificate of a node
    Issue {
        /// The node's id, as `keygen` prints it
        node: NodeId,
        /// Folder of the authority
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        #[command(flatten)]
        mesh: WhichMesh,
        /// File of the new certificate; a node looks for node.crt in its data folder
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        /// Days that the certificate is valid
        #[arg(long, value_name = "N", default_value_t = 30, value_parser = days_from)]
        days: u32,
        #[command(flatten)]
        rights: MemberRights,
    },
    /// Renew the certificate of a node, with the same rights
    ///
    /// A running node reads the new certificate at SIGHUP, and its links stay.
    Rotate {
        /// The certificate, which is replaced
        file: PathBuf,
        /// Folder of the authority
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Days that the certificate is valid
        #[arg(long, value_name = "N", default_value_t = 30, value_parser = days_from)]
        days: u32,
    },
    /// Print the certificates in a file
    Show {
        /// A PEM file
        file: PathBuf,
    },
}

fn days_from(text: &str) -> Result<u32, String> {
    let days = text.parse().ok().filter(|days| (1..=36_500).contains(days));
    days.ok_or_else(|| "must be from 1 to 36500 days".into())
}

/// Runs `cert`.
pub(crate) fn run(cert: &Cert, json: bool) -> Result<(), Failure> {
    match &cert.action {
        Action::Ca { dir, name, days } => make(dir, name, *days, json),
        Action::Issue { node, dir, mesh, out, days, rights } => {
            let subject = (mesh.id()?, *node, rights.parse()?);
            issue(dir, &subject, *days, out, false)?;
            if !subject.2.is_all() && !json {
                eprint(
                    "If this key had more rights before, use a new key: the node could keep using \
                     them, and what it wrote with them would be hidden.\n",
                );
            }
            show(out, json)
        }
        Action::Rotate { file, dir, days } => {
            let ours = read(file)?
                .into_iter()
                .find_map(|(one, rights)| Some((one.mesh?.parse().ok()?, one.node?, rights?)));
            let subject = ours.ok_or_else(|| {
                let message = format!("{} is not the certificate of a node", file.display());
                Failure::new(Local::Certificate, &message, "make one with `knhk-mesh cert issue`")
            })?;
            issue(dir, &subject, *days, file, true)?;
            show(file, json)
        }
        Action::Show { file } => show(file, json),
    }
}

fn make(dir: &Path, name: &str, valid: u32, json: bool) -> Result<(), Failure> {
    let key = dir.join(KEY);
    let certificate = dir.join(CERTIFICATE);
    let keypair = keygen::make(&key)?;
    // `keygen` marks a key as not yet used by a node, which does not apply to an authority.
    let _ = key_file::mark_used(&key);
    let id = keypair.node_id();
    let authority =
        Authority::create(keypair, name, now(), days(valid)).map_err(|error| failed(&error))?;
    key::write(&certificate, &authority.pem(), 0o644, false)?;
    if json {
        return stdout::print_line(&json!({
            "admission_key": id.to_string(),
            "key": key.display().to_string(),
            "certificate": certificate.display().to_string(),
        }));
    }
    stdout::print_line(&id)
}

fn issue(
    dir: &Path,
    (mesh, node, rights): &(MeshId, NodeId, Rights),
    valid: u32,
    out: &Path,
    replace: bool,
) -> Result<(), Failure> {
    let keypair = key::load(&dir.join(KEY))?;
    let authority =
        Authority::open(&dir.join(CERTIFICATE), keypair).map_err(|error| unreadable(&error))?;
    let pem = authority.issue_limited(mesh, node, rights, now(), days(valid));
    key::write(out, &pem.map_err(|error| failed(&error))?, 0o644, replace)
}

/// A certificate, and its rights if it is that of a node.
type Described = (Description, Option<Rights>);

fn read(file: &Path) -> Result<Vec<Described>, Failure> {
    let all = describe(file).map_err(|error| unreadable(&error))?;
    Ok(all.into_iter().zip(rights_in(file).map_err(|error| unreadable(&error))?).collect())
}

fn show(file: &Path, json: bool) -> Result<(), Failure> {
    let found = read(file)?;
    let now = i64::try_from(now().0 / 1_000).unwrap_or(i64::MAX);
    if json {
        let all: Vec<Json> = found.iter().map(|one| as_json(one, now)).collect();
        return stdout::print_line(&Json::from(all));
    }
    let texts: Vec<String> = found.iter().map(|one| as_text(one, now)).collect();
    stdout::print(&texts.join("\n"))
}

fn state(one: &Description, now: i64) -> &'static str {
    if now < one.not_before {
        "not valid yet"
    } else if now > one.not_after {
        "expired"
    } else {
        "valid"
    }
}

fn as_json((one, rights): &Described, now: i64) -> Json {
    json!({
        "kind": one.kind,
        "subject": one.subject,
        "issuer": one.issuer,
        "key": one.key.map(|key| key.to_string()),
        "mesh": one.mesh,
        "node": one.node.map(|node| node.to_string()),
        "rights": rights.as_ref().and_then(Rights::texts),
        "not_before": one.not_before,
        "not_after": one.not_after,
        "state": state(one, now),
    })
}

fn as_text((one, rights): &Described, now: i64) -> String {
    let days = (one.not_after - now).div_euclid(86_400);
    let or_none = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    let rights = rights.as_ref().filter(|rights| !rights.is_all());
    let rights = rights.map(|it| format!("rights     {}\n", escaped(&it.to_string())));
    format!(
        "kind       {}\nsubject    {}\nissuer     {}\nkey        {}\nmesh       {}\n\
         node       {}\n{}state      {}, {days} days left\n",
        one.kind,
        escaped(&one.subject),
        escaped(&one.issuer),
        or_none(one.key.map(|key| key.to_string())),
        or_none(one.mesh.as_deref().map(escaped)),
        or_none(one.node.map(|node| node.to_string())),
        rights.unwrap_or_default(),
        state(one, now),
    )
}

fn failed(error: &CertificateError) -> Failure {
    Failure::new(Local::Certificate, error, "this is a bug: please report it")
}

fn unreadable(error: &CertificateError) -> Failure {
    match error {
        CertificateError::Io { source, .. } if source.kind() == std::io::ErrorKind::NotFound => {
            Failure::new(
                Code::NotFound,
                error,
                "check the path, or make an authority with `knhk-mesh cert ca`",
            )
        }
        _ => Failure::new(
            Local::Certificate,
            error,
            "give a PEM file, and the key that belongs to it",
        ),
    }
}
