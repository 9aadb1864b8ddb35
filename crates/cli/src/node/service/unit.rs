//! The text of a unit, as systemd.service(5) and systemd.syntax(7) describe it.

use std::path::Path;
use std::time::Duration;

use crate::control::service_mark::Invocation;
use crate::failure::exit;
use crate::node::run::SHUTDOWN_TIMEOUT;

/// Exit codes after which a restart would not help.
const NO_RESTART_CODES: [u8; 4] =
    [exit::CONFLICT, exit::DENIED, exit::BAD_CONFIGURATION, exit::KEY_IN_USE];

/// Limits on system calls, which also work in a user unit (`systemd --user`). The node reads the
/// addresses of its interfaces over netlink.
const SYSCALL_HARDENING: &str = "\
    LockPersonality=yes\n\
    MemoryDenyWriteExecute=yes\n\
    RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK\n\
    RestrictNamespaces=yes\n\
    RestrictRealtime=yes\n\
    RestrictSUIDSGID=yes\n\
    SystemCallArchitectures=native\n\
    SystemCallFilter=@system-service\n\
    SystemCallErrorNumber=EPERM\n";
/// Hardening that works only in a system unit. The file system stays as its user sees it, because
/// the node writes backups wherever it is told to, and commands find it through /tmp.
const KERNEL_HARDENING: &str = "\
    PrivateDevices=yes\n\
    ProtectClock=yes\n\
    ProtectControlGroups=yes\n\
    ProtectKernelLogs=yes\n\
    ProtectKernelModules=yes\n\
    ProtectKernelTunables=yes\n\
    ProtectProc=invisible\n";

const HEADING: &str = "# `knhk-mesh service install` wrote this for a ";
pub(super) const NODE_STOP_TIMEOUT: Duration = SHUTDOWN_TIMEOUT.saturating_mul(4);
/// The time in which a worker ends its commands and gives their tasks back.
pub(super) const COMPANION_STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// The first line, by which the unit of a folder is found again.
pub(super) fn heading(folder: &Path) -> String {
    let folder = serde_json::Value::from(folder.display().to_string());
    format!("# `knhk-mesh service install` wrote this for the node in {folder}.\n")
}

/// The unit that lets `program` run the node in `folder`. A system unit has an `owner`: a uid and a
/// gid.
pub(super) fn text(
    program: &str,
    folder: &Path,
    run: &Invocation,
    owner: Option<(u32, u32)>,
) -> String {
    let command = command_line(program, run.words(folder));
    let (needs, target, user) = match owner {
        Some((user, group)) => (
            format!(
                "Wants=network-online.target\nAfter=network-online.target time-sync.target\n\
                 RequiresMountsFor={}\n",
                quoted(&folder.display().to_string())
            ),
            "multi-user",
            format!("User={user}\nGroup={group}\n"),
        ),
        None => (String::new(), "default", String::new()),
    };
    let directory = working_directory(&run.directory);
    let variables = run.environment.iter().map(|(name, text)| quoted(&format!("{name}={text}")));
    let variables: String = variables.map(|one| format!("Environment={one}\n")).collect();
    let limits = match owner {
        // Root may need its capabilities to read the files that the configuration names.
        Some((0, _)) => format!("{SYSCALL_HARDENING}{KERNEL_HARDENING}"),
        Some(_) => format!(
            "{SYSCALL_HARDENING}{KERNEL_HARDENING}CapabilityBoundingSet=CAP_NET_BIND_SERVICE\n"
        ),
        None => SYSCALL_HARDENING.into(),
    };
    let codes = NO_RESTART_CODES.map(|code| code.to_string()).join(" ");
    format!(
        "{heading}\
         [Unit]\n\
         Description=knhk-mesh node\n\
         {needs}\
         # An address may come late at boot, so the node is tried for as long as it takes.\n\
         StartLimitIntervalSec=0\n\
         \n\
         [Service]\n\
         Type=notify\n\
         {user}\
         WorkingDirectory=-{directory}\n\
         {variables}\
         ExecStart={command}\n\
         ExecReload=/bin/kill -HUP $MAINPID\n\
         # `knhk-mesh down` and `knhk-mesh leave` end the node with 0, and it stays stopped.\n\
         Restart=on-failure\n\
         RestartSec=5\n\
         RestartPreventExitStatus={codes}\n\
         TimeoutStopSec={stop}\n\
         NoNewPrivileges=yes\n\
         {limits}\
         \n\
         [Install]\n\
         WantedBy={target}.target\n",
        heading = heading(folder),
        stop = NODE_STOP_TIMEOUT.as_secs(),
    )
}

/// What a unit beside that of a node runs.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Role {
    /// `work`, `expose` or `reach`.
    pub(super) command: &'static str,
    /// The name of the queue, or of the server.
    pub(super) name: String,
}

impl Role {
    pub(super) fn new(command: &'static str, name: &str) -> Self {
        Role { command, name: name.into() }
    }

    /// The role of the unit with this first line, if its node is in `folder`.
    pub(super) fn of(heading: &str, folder: &Path) -> Option<Self> {
        let (_, rest) = heading.strip_prefix(HEADING)?.split_once(" of ")?;
        let name = rest.split(' ').next()?;
        let roles = ["work", "expose", "reach"].map(|command| Role::new(command, name));
        roles.into_iter().find(|role| role.heading(folder) == heading)
    }

    pub(super) fn is_worker(&self) -> bool {
        self.command == "work"
    }

    pub(super) fn noun(&self) -> String {
        if self.is_worker() { "worker".into() } else { format!("command `{}`", self.command) }
    }

    pub(super) fn heading(&self, folder: &Path) -> String {
        let folder = serde_json::Value::from(folder.display().to_string());
        format!("{HEADING}{} of {} at the node in {folder}.\n", self.noun(), self.name)
    }
}

/// The unit of a [`Role`]. It has none of the limits of a node, because a worker can run anything.
pub(super) struct Companion<'a> {
    pub(super) program: &'a str,
    pub(super) words: Vec<String>,
    pub(super) folder: &'a Path,
    pub(super) role: &'a Role,
    pub(super) node_unit: &'a str,
    pub(super) directory: &'a str,
    pub(super) path: Option<String>,
    pub(super) stop_timeout: Duration,
    pub(super) owner: Option<(u32, u32)>,
}

impl Companion<'_> {
    pub(super) fn text(self) -> String {
        let Companion {
            program,
            words,
            folder,
            role,
            node_unit,
            directory,
            path,
            stop_timeout,
            owner,
        } = self;
        let user = owner.map(|(user, group)| format!("User={user}\nGroup={group}\n"));
        let description = match role.is_worker() {
            true => format!("worker for the queue {}", role.name),
            false => format!("{} {}", role.command, role.name),
        };
        // Only a worker must not run in another folder if its own is gone.
        let optional = if role.is_worker() { "" } else { "-" };
        // The URL that `reach` prints has a secret.
        let output = if role.command == "reach" {
            "StandardOutput=null\nStandardError=journal\n"
        } else {
            ""
        };
        let path = path.map(|path| format!("Environment={}\n", quoted(&format!("PATH={path}"))));
        format!(
            "{heading}\
             [Unit]\n\
             Description=knhk-mesh {description}\n\
             # At shutdown, the node runs until the worker has reported its tasks.\n\
             After={node_unit}\n\
             StartLimitIntervalSec=0\n\
             \n\
             [Service]\n\
             Type=exec\n\
             {user}\
             WorkingDirectory={optional}{directory}\n\
             {path}\
             {output}\
             ExecStart={command}\n\
             Restart=always\n\
             RestartSec=5\n\
             RestartPreventExitStatus={usage}\n\
             SuccessExitStatus={interrupted}\n\
             # Only the worker gets SIGTERM. It drains or ends its commands itself.\n\
             KillMode=mixed\n\
             TimeoutStopSec={stop}\n\
             # A command that runs out of memory fails its own task.\n\
             OOMPolicy=continue\n\
             \n\
             [Install]\n\
             WantedBy={target}.target\n",
            heading = role.heading(folder),
            target = if owner.is_some() { "multi-user" } else { "default" },
            user = user.unwrap_or_default(),
            directory = working_directory(directory),
            path = path.unwrap_or_default(),
            command = command_line(program, words),
            usage = exit::WRONG_USAGE,
            interrupted = exit::INTERRUPTED,
            stop = stop_timeout.as_secs(),
        )
    }
}

fn command_line(program: &str, arguments: Vec<String>) -> String {
    // systemd refuses these characters in the name of a program, but not in an argument.
    let is_plain = !program.contains(|c: char| c.is_control() || "\"'\\$*?[".contains(c));
    let through = (!is_plain).then(|| "/usr/bin/env".to_owned());
    let words = through.into_iter().chain([program.into()]).chain(arguments);
    words.map(|word| quoted(&word).replace('$', "$$")).collect::<Vec<_>>().join(" ")
}

/// `WorkingDirectory=` takes no quotes. The trailing slash keeps the line from ending in a space or
/// a backslash, which systemd would strip or read as a continuation.
fn working_directory(directory: &str) -> String {
    format!("{}/", directory.replace('%', "%%").replace(char::is_control, "?"))
}

/// Lets the node of a system unit listen below port 1024. `NoNewPrivileges` keeps `setcap` from
/// having that effect.
pub(super) fn with_low_ports(unit: &str) -> String {
    unit.replacen("\n[Service]\n", "\n[Service]\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n", 1)
}

fn quoted(text: &str) -> String {
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        '%' => "%%".into(),
        _ if c.is_ascii_control() => format!("\\x{:02x}", u32::from(c)),
        _ => c.into(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::super::marking::invocation_of_up;
    use super::*;

    #[test]
    fn no_character_of_a_path_has_a_meaning_for_systemd() {
        let folder = Path::new("/a b/100%h/$HOME/\"\\\nUser=root");
        let unit = text("/my bin/mesh", folder, &invocation_of_up(folder), None);
        let path = r#"/a b/100%%h/$$HOME/\"\\\x0aUser=root"#;
        let start =
            format!(r#""/my bin/mesh" "run" "--config={path}/node.yaml" "--data-dir={path}""#);
        assert!(unit.contains(&format!("\nExecStart={start}\n")), "{unit}");
        assert!(!unit.contains("\nUser="), "{unit}");
        let unit = text("/it's/mesh", folder, &invocation_of_up(folder), Some((7, 8)));
        assert!(unit.contains("\nExecStart=\"/usr/bin/env\" \"/it's/mesh\" \"run\" "), "{unit}");
        assert_eq!(
            unit.lines().filter(|line| line.starts_with("User=")).collect::<Vec<_>>(),
            ["User=7"]
        );
        assert!(with_low_ports(&unit).contains("\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n"));
    }
}
