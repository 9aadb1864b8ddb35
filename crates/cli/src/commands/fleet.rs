//! `fleet`: founds a mesh ahead of its nodes, and makes the secrets with which they start. Only
//! `revoke` needs a running node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use knhk_mesh::admission::{
    InviteError, Membership, NEVER, NodeSecret, NodeSecretError, StandingInvitation, StandingTerms,
};
use knhk_mesh::clock::WallMs;
use knhk_mesh::identity::{Genesis, Keypair, Signer};
use knhk_mesh::key_file;
use knhk_mesh::storage::text_file;
use knhk_mesh_gateway::operations::{self, GetStatus};
use serde_json::json;

use super::until_interrupted;
use crate::control::OPERATOR_FILE;
use crate::control::link::Link;
use crate::failure::{Code, Failure, Local, exit};
use crate::flags::{ConnectionFlags, MemberRights};
use crate::node::run::entry;
use crate::operator::{key, keygen};
use crate::output::{eprint, stdout};

/// The subfolder that holds one secret for each permanent node, and nothing else.
const NODES: &str = "nodes";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Found a mesh, and write the secrets of its permanent nodes
    ///
    /// Writes DIR/operator.key, which no node needs, and DIR/nodes/NAME for each node, which starts
    /// with `knhk-mesh run --secret-file FILE`. The voters begin when all these nodes run.
    Found(Found),
    /// Write the secrets of additional permanent nodes
    Add(Nodes),
    /// Print a long-lived (standing) invitation, which any inviter accepts
    ///
    /// It is a secret. Nodes use it with `knhk-mesh run --invitation-file FILE` or with `knhk-mesh
    /// join`, and need --seeds or --via. They are ephemeral, unless --permanent is given.
    Invite(Invite),
    /// Revoke a standing invitation; the nodes that have joined stay
    ///
    /// Run this at any member. It needs no key, because the invitation holds its own revocation.
    Revoke(Revoke),
}

#[derive(Debug, Args)]
pub(crate) struct Nodes {
    /// The folder with the operator's key, or the data folder of an admin
    dir: PathBuf,
    /// The names of the nodes, such as mesh-0 mesh-1 mesh-2
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Found {
    #[command(flatten)]
    nodes: Nodes,
    /// How soon the nodes have to start. After that, nodes with empty disks do not form a new group
    /// of voters
    #[arg(long, value_name = "D", value_parser = knhk_mesh::parse_duration, default_value = "7d")]
    within: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct Invite {
    /// The folder of `fleet found`, or the data folder of the founder or of an admin
    dir: PathBuf,
    /// How long it can be used, such as 90d [default: until it is revoked]
    #[arg(long, value_name = "D", value_parser = knhk_mesh::parse_duration)]
    within: Option<Duration>,
    /// How many machines each inviter admits with it, up to 1000 [default: any number]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    uses: Option<u32>,
    /// The only region in which the machines become members [default: any]
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// Never let the machines become voters, which are trusted with claims
    #[arg(long)]
    no_lead: bool,
    /// For short-lived machines, which is the default: they never count for a quorum, and are gone
    /// when they stop
    #[arg(long)]
    ephemeral: bool,
    /// For machines that keep their disks and return: each counts for the quorum for an hour after
    /// it stops, so losing many stops all writes
    #[arg(long, conflicts_with = "ephemeral")]
    permanent: bool,
    #[command(flatten)]
    rights: MemberRights,
}

#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// The file with the invitation; - reads standard input
    file: PathBuf,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(crate) fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        Command::Found(options) => found(&options, json),
        Command::Add(nodes) => add(&nodes, json),
        Command::Invite(options) => invite(options, json),
        Command::Revoke(options) => until_interrupted(revoke(&options, json)),
    }
}

fn after(time: Duration) -> WallMs {
    WallMs(key::now().0.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
}

fn not_made(why: &NodeSecretError) -> Failure {
    match why {
        NodeSecretError::Randomness(why) => keygen::unusable(why),
        _ => Failure::new(Code::Usage, why, "for example: mesh-0 mesh-1 mesh-2"),
    }
}

fn found(Found { nodes: Nodes { dir, names }, within }: &Found, json: bool) -> Result<(), Failure> {
    if std::fs::read_dir(dir).is_ok_and(|mut files| files.next().is_some()) {
        let message = format!("{} is not empty, and a mesh is founded only once", dir.display());
        let help = "`knhk-mesh fleet add` adds nodes to its mesh; another mesh needs a new folder";
        return Err(Failure::new(Code::Conflict, &message, help));
    }
    let operator = key_file::fresh().map_err(|why| keygen::unusable(&why))?;
    let secrets = NodeSecret::found(&operator, names, after(*within)).map_err(|e| not_made(&e))?;
    make_folder(dir)?;
    let path = dir.join(OPERATOR_FILE);
    key_file::save(&path, &operator).map_err(|why| keygen::unusable(&why))?;
    // The other commands read the genesis from it, as they do in the data folder of a founder.
    let membership = Membership::found(&operator, Genesis::default(), operator.node_id());
    membership.write(dir).map_err(|why| Failure::new(Local::File, &why, "free space there"))?;
    write_secrets(dir, &secrets, json)?;
    if !json {
        let path = path.display();
        eprint(&format!("Keep {path} safe, and off the nodes: it adds and excludes them.\n"));
    }
    Ok(())
}

fn add(Nodes { dir, names }: &Nodes, json: bool) -> Result<(), Failure> {
    let authority = open(dir)?;
    let secrets = names.iter().map(|name| match &authority {
        Authority::Operator(key, genesis) => NodeSecret::sign(key, genesis, name),
        Authority::Admin(key, own) => NodeSecret::sign_as_admin(key, own, name),
    });
    let secrets = secrets.collect::<Result<Vec<_>, _>>().map_err(|why| not_made(&why))?;
    if let Some(name) = names.iter().find(|name| dir.join(NODES).join(name).exists()) {
        let message = format!("{name} has a secret already");
        let help = "use that one, also after a lost disk. To replace a node whose secret was \
                    stolen, deny it and delete its file first";
        return Err(Failure::new(Code::Conflict, &message, help));
    }
    write_secrets(dir, &secrets, json)
}

fn make_folder(folder: &Path) -> Result<(), Failure> {
    keygen::private_folder(folder).map_err(|why| {
        let message = format!("{}: {why}", folder.display());
        Failure::new(Local::Folder, &message, "choose a folder that this user can write to")
    })
}

fn write_secrets(dir: &Path, secrets: &[NodeSecret], json: bool) -> Result<(), Failure> {
    make_folder(&dir.join(NODES))?;
    let (mut nodes, mut lines) = (Vec::new(), String::new());
    for secret in secrets {
        let path = dir.join(NODES).join(secret.name());
        key::write(&path, &secret.to_string(), 0o600, false)?;
        let (node, file) = (secret.node_id().to_string(), path.display().to_string());
        lines += &format!("{node}  {file}\n");
        nodes.push(json!({ "name": secret.name(), "node": node, "file": file }));
    }
    let mesh = secrets.first().map(|secret| secret.mesh_id().to_string());
    match json {
        true => stdout::print_line(&json!({ "mesh": mesh, "nodes": nodes })),
        false => stdout::print(&lines),
    }
}

/// The key that signs secrets and standing invitations.
enum Authority {
    Operator(Keypair, Genesis),
    Admin(Keypair, Box<Membership>),
}

/// The operator's key in `dir`, or else the key of the admin whose data folder it is.
fn open(dir: &Path) -> Result<Authority, Failure> {
    let help = "name the folder of `knhk-mesh fleet found`, or the data folder of the founder or \
                of an admin";
    let kept = Membership::read(dir).map_err(|why| Failure::new(Local::Membership, &why, help))?;
    let path = dir.join(OPERATOR_FILE);
    if let Some(own) = kept.clone().filter(|own| own.pass.is_admin() && !path.exists()) {
        let key = key::load(&dir.join(key_file::KEY_FILE))?;
        if key.node_id() != own.pass.terms().node {
            let message = format!("the key in {} is not that of its admin", dir.display());
            return Err(Failure::new(Code::Conflict, &message, help));
        }
        return Ok(Authority::Admin(key, Box::new(own)));
    }
    let genesis = match kept {
        Some(membership) if path.exists() => membership.genesis,
        _ => {
            let message = format!("{} lacks {OPERATOR_FILE} or the file membership", dir.display());
            return Err(Failure::new(Code::NotFound, &message, help));
        }
    };
    let operator = key::load(&path)?;
    if genesis.admission_key != Some(operator.node_id()) {
        let message = format!("{} and its folder belong to different meshes", path.display());
        return Err(Failure::new(Code::Conflict, &message, help));
    }
    Ok(Authority::Operator(operator, genesis))
}

fn invite(options: Invite, json: bool) -> Result<(), Failure> {
    let rights = options.rights.parse()?;
    let authority = open(&options.dir)?;
    let until = options.within.map(after);
    let mut terms = StandingTerms::default();
    (terms.until, terms.region) = (until.unwrap_or(NEVER), options.region);
    terms.may_lead = !options.no_lead;
    terms.ephemeral = options.ephemeral || !options.permanent;
    (terms.rights, terms.uses) = (rights.clone(), options.uses);
    let signed = match authority {
        Authority::Operator(key, genesis) => {
            StandingInvitation::sign(&key, genesis.mesh_id(), terms, key::now())
        }
        Authority::Admin(key, own) => {
            let mesh = own.mesh_id();
            StandingInvitation::sign_as_admin(&key, own.pass, mesh, terms, key::now())
        }
    };
    let invitation = signed.map_err(|why| match why {
        InviteError::Randomness(why) => keygen::unusable(&why),
        _ => Failure::new(
            Code::Usage,
            &"the name of a region must have 1 to 64 bytes",
            "check --region",
        ),
    })?;

    let (id, invitation) = (invitation.id().to_string(), invitation.to_string());
    if json {
        let (until, rights) = (until.map(|until| until.0), rights.texts());
        return stdout::print_line(
            &json!({ "invitation": invitation, "id": id, "until_ms": until, "rights": rights }),
        );
    }
    if !rights.is_all() {
        eprint(&format!("The rights of the new members: {rights}\n"));
    }
    eprint(&format!("Its id is {id}.\n`knhk-mesh fleet revoke FILE` revokes it.\n"));
    stdout::print_line(&invitation)
}

async fn revoke(Revoke { file, connection }: &Revoke, json: bool) -> Result<(), Failure> {
    let help = "without the invitation, use its id: knhk-mesh invite --revoke ID";
    let text = match file == Path::new("-") {
        true => {
            let read = text_file::read_from(std::io::stdin(), text_file::MAX_BYTES);
            let failed = |why| Failure::new(Local::Input, &format!("standard input: {why}"), help);
            String::from_utf8_lossy(&read.map_err(failed)?).into()
        }
        false => entry::read(file, help)?,
    };
    let invitation = text.parse::<StandingInvitation>().map_err(|why| {
        Failure::new(Local::Invitation, &why, help).with_exit_code(exit::WRONG_USAGE)
    })?;
    let link = Link::to(connection)?;
    if link.call(GetStatus::new()).await?.mesh != invitation.mesh_id().to_string() {
        let message = "the invitation is not for this node's mesh";
        return Err(Failure::new(Code::Conflict, &message, "run this at a member of that mesh"));
    }
    let denied = link.call(operations::Deny::new(invitation.revocation().encode())).await?;
    let (id, new, ended) = (invitation.id().to_string(), denied.new, denied.invitations_ended);
    if json {
        return stdout::print_line(&json!({ "id": id, "new": new, "invitations_ended": ended }));
    }
    let more = if ended { " The invitations of this node are revoked too." } else { "" };
    stdout::print_line(&format!("{id} is revoked.\nNodes that have joined with it stay.{more}"))
}
