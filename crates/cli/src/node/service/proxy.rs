//! `service install -- expose ...` and `service install -- reach ...`.

use clap::Parser;
use knhk_mesh::config::is_name;
use knhk_mesh_gateway::Forwarder;

use super::Node;
use super::companion::Companion;
use super::unit::{self, Role};
use crate::failure::{Code, Failure};
use crate::node::proxy_options::{Expose, Reach};

const HELP: &str = "name `expose NAME URL` or `reach NAME --port PORT` after --, or the queue of a \
                    worker with --work";

#[derive(Parser)]
#[command(name = "knhk-mesh", no_binary_name = true, disable_help_subcommand = true)]
enum Command {
    Expose(Expose),
    Reach(Reach),
}

/// Checks the `words` of the command. Returns its unit, and the options of `reach`.
pub(super) fn parse<'a>(
    node: &'a Node,
    words: &[String],
) -> Result<(Companion<'a>, Option<Reach>), Failure> {
    let usage = |message: &str, help| Failure::new(Code::Usage, &message, help);
    let words = words.strip_prefix(&["knhk-mesh".to_owned()]).unwrap_or(words);
    let command = Command::try_parse_from(words).map_err(|why| {
        let text = why.to_string();
        let start = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
        usage(&Vec::from_iter(start.split_whitespace()).join(" "), HELP)
    })?;
    let (role, connection) = match &command {
        Command::Expose(Expose { name, url, .. })
            if !is_name(name) || !url.starts_with("http://") =>
        {
            return Err(usage("`expose` needs a valid name, and a URL with http://", HELP));
        }
        Command::Expose(it) => (Role::new("expose", &it.name), &it.connection),
        Command::Reach(Reach { port: None, .. }) => {
            return Err(usage("each start would give `reach` another URL", "add --port PORT"));
        }
        Command::Reach(it) => (Role::new("reach", it.agent()?), &it.connection),
    };
    if connection.data_dir.is_some() || connection.control_socket.is_some() {
        return Err(usage("the unit belongs to a data folder", "give --data-dir before --"));
    }
    node.check_exists()?;
    // The secret is replaced now, and not at each start.
    let mut words = Vec::from_iter(words.iter().filter(|word| *word != "--new-secret").cloned());
    words.insert(1, format!("--data-dir={}", node.folder.display()));
    let reach = if let Command::Reach(reach) = command { Some(reach) } else { None };
    Ok((Companion { node, role, words, stop_timeout: unit::COMPANION_STOP_TIMEOUT }, reach))
}

pub(super) fn install(
    companion: &Companion<'_>,
    reach: Option<Reach>,
    json: bool,
) -> Result<(), Failure> {
    companion.node.check(&format!("install -- {} ...", companion.role.command))?;
    let mut url = None;
    if let Some(mut reach) = reach
        && let Some(port) = reach.port
    {
        let Node { folder, init } = companion.node;
        if !init.companions(folder).contains_key(&companion.role)
            && let Err(why) = std::net::TcpListener::bind(("127.0.0.1", port))
        {
            let help = "stop the program that has it, such as `reach`, or choose another --port";
            return Err(Failure::new(Code::Conflict, &format!("port {port}: {why}"), help));
        }
        reach.connection.data_dir = Some(folder.clone());
        url = Some(Forwarder::url(port, &reach.secret(port)?));
    }
    companion.install(url, json)
}
