//! All commands: their groups in `--help`, and the function that runs each. A family of commands
//! with an enum of its own describes and runs them itself.

use std::fmt::Write as _;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use super::generated;
use crate::commands::{
    agents, backup, claims, files, keys, mail, members, peers, status, topics, until_interrupted,
};
use crate::commands::{changes, expose, fleet, setup, tasks, tokens};
use crate::flags::Output;
use crate::lab::{chaos, dev, sim};
use crate::node::{config, doctor, down, run, service, up};
use crate::operator::{cert, genesis, keygen, restore};
use crate::process::{block_on, block_on_in_virtual_time};
use crate::{mcp, output};

/// The commands by their job, the everyday ones first.
const GROUPS: [(&str, &str); 9] = [
    ("Start a mesh and look at it", "up join down invite status peers page"),
    ("Divide work", "task work reserve claim claims reopen leaders"),
    ("Connect agents", "setup mcp agents token expose reach attach detach report aggregate hook"),
    ("Send messages", "send ask inbox reply sent pub sub"),
    ("Share values", "get set del list watch incr add remove file"),
    ("Remove machines", "leave retire changes freeze unfreeze forget deny denied"),
    (
        "Operate nodes",
        "doctor service backup restore fleet run config ping digest keygen cert genesis",
    ),
    ("Try and measure", "dev chaos sim"),
    ("Get help", "help completions man"),
];

/// What `-h` lists, on a screen of 24 lines.
const EVERYDAY: (&str, &str) = (
    "Everyday commands (--help lists all)",
    "up join down invite status page task work setup send inbox get set",
);

/// A peer-to-peer mesh for AI agents.
#[derive(Debug, Parser)]
#[command(name = "knhk-mesh", version, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(subcommand)]
    command: Command,
    /// How to print results and errors
    #[arg(short, long, value_enum, default_value_t = Output::Text, global = true)]
    output: Output,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start the node of this machine; the first time, it founds a mesh
    ///
    /// Prints the command that adds another machine. Ctrl-C or `knhk-mesh down` stops the node, and
    /// `knhk-mesh up` starts it again with the same options, which are kept in the file node.yaml
    /// of the data folder. You may edit that file.
    Up(Box<up::Up>),
    /// Join a mesh with an invitation, and start this machine's node
    ///
    /// `knhk-mesh invite` prints an invitation. Afterwards, `knhk-mesh up` starts the node.
    Join(Box<up::Join>),
    /// Stop the node of this machine, which stays a member
    Down(down::Down),
    /// Start the node of this machine at boot, with systemd or launchd
    ///
    /// `service install` writes a unit for the node that `up`, `join` or `run` has started before,
    /// and that runs it from now on. `service uninstall` removes the unit.
    Service(service::Service),
    /// Give a coding agent the tools of the mesh, over MCP
    ///
    /// For example: `claude mcp add mesh -- knhk-mesh mcp`
    ///
    /// Serves the Model Context Protocol on standard input and output, and starts the node if none
    /// runs. The agent can find others, exchange messages, share notes and files, do the tasks of
    /// queues and reserve paths. docs/AGENTS.md is a guide.
    ///
    /// With --allow or --role, the agent has only these rights, and only the tools that they allow.
    /// That does not stop an agent that can run commands: whoever can open the socket of the node
    /// has all rights.
    Mcp(mcp::Mcp),
    /// Give an agent a token with limited rights; list and revoke them
    #[command(subcommand)]
    Token(tokens::Command),
    /// Run many nodes in one process, to try and measure the mesh
    ///
    /// Each node has its own key, socket and records.
    ///
    /// Without --updates, the nodes run until Ctrl-C or the end of --for. Commands such as `set`,
    /// `get` and `status` work with them, and --node selects one.
    Dev(dev::Dev),
    /// Kill, cut off or delay nodes of a running `knhk-mesh dev`
    ///
    /// The faults act on the network below the nodes, which are not told of them. `heal` ends all
    /// faults. If several `dev` run, --pid selects one.
    Chaos(chaos::Chaos),
    /// Run one node as a service, with a configuration file
    ///
    /// With a file, it starts only as a member, with an invitation in KNHK_MESH_INVITATION or
    /// --invitation-file, or with --secret-file. Without a file, a node that is no member listens
    /// on loopback, and admits the nodes of its own user.
    ///
    /// Flags override KNHK_MESH_* variables, which override the file, which overrides the defaults.
    /// SIGTERM and Ctrl-C stop it. SIGHUP reads the configuration again.
    Run(Box<run::Run>),
    #[command(flatten)]
    Agents(agents::Command),
    #[command(flatten)]
    Expose(expose::Command),
    #[command(flatten)]
    Mail(mail::Command),
    #[command(flatten)]
    Topics(topics::Command),
    #[command(flatten)]
    Keys(keys::Command),
    /// Store, fetch, list and delete files of any size
    #[command(subcommand)]
    File(files::Command),
    #[command(flatten)]
    Claims(claims::Command),
    #[command(flatten)]
    Tasks(tasks::Command),
    #[command(flatten)]
    Setup(setup::Command),
    #[command(flatten)]
    Status(status::Command),
    #[command(flatten)]
    Peers(peers::Command),
    #[command(flatten)]
    Members(members::Command),
    /// List what a node has done to values, files, tasks and claims
    ///
    /// For example: `knhk-mesh changes --by ci --since 2h`
    ///
    /// `deny` deletes the values, files and tasks of a node, so list them before, while it is only
    /// frozen. A malicious node can forge the timestamps of its values and files.
    Changes(changes::Changes),
    /// Found a mesh for machines that start unattended, and admit them
    ///
    /// This is for Kubernetes and auto-scaling groups. docs/FLEETS.md is a guide.
    #[command(subcommand)]
    Fleet(fleet::Command),
    #[command(flatten)]
    Backup(backup::Command),
    /// Simulate a mesh of up to a million nodes, deterministically
    ///
    /// Runs the real protocol code in virtual time: one update, or a scenario.
    /// Exit code 0: every required target and invariant held; 1: one did not; 2: nothing was run.
    #[command(verbatim_doc_comment)]
    Sim(sim::Sim),
    /// Check and explain a configuration, or print its schema
    Config(config::Config),
    /// Make the key of a node and print its node id
    ///
    /// Others need the id to admit the node.
    ///
    /// Only the owner can read the file (mode 0600). Keep it secret: whoever has it can act as the
    /// node. An existing file is never overwritten (exit code 6).
    Keygen(keygen::Keygen),
    /// Make, renew and show certificates, for `admission: ca`
    ///
    /// The operator keeps the key of the authority. Each node gets the certificate of the authority
    /// and one of its own.
    Cert(cert::Cert),
    /// Restore a node from a backup in a file or in object storage
    ///
    /// If the backup has no keys, put node.key and membership back first. Existing records are not
    /// overwritten. When the node starts, it takes the records that are newer than the backup from
    /// its peers, and accepts writes afterwards. A backup in object storage has the keys, and needs
    /// only --secret-file and the credentials for the bucket.
    Restore(restore::Restore),
    /// Print the mesh id and the values that determine it
    ///
    /// Nodes can connect only if their mesh ids are equal.
    Genesis(genesis::Genesis),
    /// Check whether a node can run on this machine
    ///
    /// Checks the configuration, key, data folder, port, limits, clock and seeds of a node with the
    /// same options, without joining the mesh or changing anything.
    ///
    /// Prints ok, warn or FAIL for each check. Exit code 0: no check failed; 1: one failed; 78: the
    /// configuration is wrong. -o json prints [{check,state,detail,help}], where state is ok, warn
    /// or fail.
    Doctor(doctor::Doctor),
    /// Print a script that completes commands and options in a shell
    ///
    /// For bash, write it to ~/.local/share/bash-completion/completions/knhk-mesh
    Completions(generated::Completions),
    /// Print or write the manual pages
    Man(generated::ManualPages),
}

impl Cli {
    /// Runs the command, prints why it failed if it did, and returns the exit code.
    pub(super) fn run(self) -> ExitCode {
        let Cli { command, output } = self;
        let json = output == Output::Json;
        let failed = |failure| output::failed(&failure, json);
        // The other commands that can take long handle the signal themselves.
        if let Command::Down(_)
        | Command::Doctor(_)
        | Command::Setup(_)
        | Command::Members(_)
        | Command::Dev(_)
        | Command::Chaos(_)
        | Command::Sim(_) = command
        {
            crate::process::end_on_sigterm();
        }
        let result = match command {
            Command::Up(up) => return up::up(&up, json).unwrap_or_else(failed),
            Command::Join(join) => return up::join(&join, json).unwrap_or_else(failed),
            Command::Run(run) => return run::run(&run, json),
            Command::Down(down) => block_on(down::run(down, json)),
            Command::Service(service) => block_on(service::run(service, json)),
            Command::Config(config) => config::run(&config, json),
            Command::Doctor(doctor) => block_on(doctor::run(doctor, json)),
            Command::Mcp(mcp) => mcp::run(mcp),
            Command::Token(command) => until_interrupted(tokens::run(command, json)),
            Command::Agents(command) => until_interrupted(agents::run(command, json)),
            Command::Expose(command) => until_interrupted(expose::run(command, json)),
            Command::Mail(command) => until_interrupted(mail::run(command, json)),
            Command::Topics(command) => until_interrupted(topics::run(command, json)),
            Command::Keys(command) => until_interrupted(keys::run(command, json)),
            Command::File(command) => until_interrupted(files::run(command, json)),
            Command::Claims(command) => claims::run(command, json),
            Command::Tasks(command) => tasks::run(command, json),
            Command::Setup(command) => setup::run(command, json),
            Command::Status(command) => until_interrupted(status::run(command, json)),
            Command::Peers(command) => until_interrupted(peers::run(command, json)),
            Command::Members(command) => members::run(command, json),
            Command::Changes(options) => until_interrupted(changes::run(options, json)),
            Command::Backup(command) => backup::run(command, json),
            Command::Fleet(command) => fleet::run(command, json),
            Command::Keygen(keygen) => keygen::run(&keygen, json),
            Command::Cert(cert) => cert::run(&cert, json),
            Command::Genesis(genesis) => genesis::run(&genesis, json),
            Command::Restore(restore) => restore::run(&restore, json),
            Command::Dev(dev) if dev.virtual_time => {
                block_on_in_virtual_time(dev::run(dev, output))
            }
            Command::Dev(dev) => block_on(dev::run(dev, output)),
            Command::Chaos(chaos) => block_on(chaos::run(chaos, json)),
            Command::Sim(sim) => sim::run(&sim, output),
            Command::Completions(completions) => generated::completions(&completions, json),
            Command::Man(man) => generated::man(&man, json),
        };
        result.map_or_else(failed, |()| ExitCode::SUCCESS)
    }
}

/// The definition of the command line. clap lists all commands under one heading, so the groups
/// take the place of the text before the help.
pub(super) fn definition() -> clap::Command {
    let root = Cli::command();
    let (header, literal) = (*root.get_styles().get_header(), *root.get_styles().get_literal());
    let group = |(job, names): (&str, &str)| {
        let mut text = format!("{header}{job}:{header:#}");
        for name in names.split(' ') {
            // clap adds `help` only when it parses.
            let about = root.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.map_or("Explain a command: `help claim`".into(), ToString::to_string);
            let _ = write!(text, "\n  {literal}{name:<11}{literal:#}  {about}");
        }
        text
    };
    let (short, long) = (group(EVERYDAY), GROUPS.map(group).join("\n\n"));
    let start = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}";
    let template = format!("{start}{header}Options:{header:#}\n{{options}}");
    root.before_help(short).before_long_help(long).help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_accepts_the_definition() {
        definition().debug_assert();
    }

    #[test]
    fn every_command_is_in_one_group() {
        let mut root = definition();
        root.build();
        let mut commands: Vec<_> = root.get_subcommands().map(clap::Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(commands, grouped, "name each command once in GROUPS");
    }

    #[test]
    fn the_short_help_fits_on_one_screen() {
        let help = definition().term_width(80).render_help().to_string();
        assert!(help.lines().count() <= 24 && help.contains("\n  task "), "{help}");
    }

    #[test]
    fn the_list_of_commands_fits_into_80_columns() {
        let mut root = definition().term_width(80);
        let groups = root.get_before_long_help().unwrap().to_string();
        assert!(groups.lines().all(|line| line.chars().count() <= 80), "shorten a line: {groups}");
        for help in [root.render_help(), root.render_long_help()] {
            for line in help.to_string().lines() {
                assert!(line.chars().count() <= 80, "shorten this: {line}");
            }
        }
    }
}
