//! The text of a unit, as systemd.service(5) and systemd.syntax(7) describe it.

use std::path::Path;

use crate::control::service_mark::Invocation;
use crate::failure::exit;
use crate::node::run::CLOSE_WITHIN;

/// A restart repairs none of these.
const FINAL: [u8; 4] = [exit::CONFLICT, exit::DENIED, exit::BAD_CONFIGURATION, exit::KEY_IN_USE];

/// Limits on system calls, which also the manager of a user can set. The node reads the addresses
/// of its interfaces over netlink.
const CALLS: &str = "\
    LockPersonality=yes\n\
    MemoryDenyWriteExecute=yes\n\
    RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK\n\
    RestrictNamespaces=yes\n\
    RestrictRealtime=yes\n\
    RestrictSUIDSGID=yes\n\
    SystemCallArchitectures=native\n\
    SystemCallFilter=@system-service\n\
    SystemCallErrorNumber=EPERM\n";
/// What only the manager of the system can set. The file system stays as its user sees it, because
/// the node writes backups wherever it is told to, and commands find it through /tmp.
const KERNEL: &str = "\
    PrivateDevices=yes\n\
    ProtectClock=yes\n\
    ProtectControlGroups=yes\n\
    ProtectKernelLogs=yes\n\
    ProtectKernelModules=yes\n\
    ProtectKernelTunables=yes\n\
    ProtectProc=invisible\n";

/// The first line, by which the unit of a folder is found again.
pub(super) fn heading(folder: &Path) -> String {
    let folder = serde_json::Value::from(folder.display().to_string());
    format!("# `knhk-mesh service install` wrote this for the node in {folder}.\n")
}

/// The unit that lets `program` run the node in `folder`. A unit of the system has an `owner`: the
/// numbers of a user and a group.
pub(super) fn text(
    program: &str,
    folder: &Path,
    run: &Invocation,
    owner: Option<(u32, u32)>,
) -> String {
    // systemd refuses these characters in the name of a program, but not in an argument.
    let is_plain = !program.contains(|c: char| c.is_control() || "\"'\\$*?[".contains(c));
    let through = (!is_plain).then(|| "/usr/bin/env".to_owned());
    let words = through.into_iter().chain([program.into()]).chain(run.words(folder));
    let command = Vec::from_iter(words.map(|word| quoted(&word).replace('$', "$$"))).join(" ");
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
    // This setting takes no quotes. With the last slash, no space or backslash ends its line.
    let directory = run.directory.replace('%', "%%").replace(char::is_control, "?");
    let variables = run.environment.iter().map(|(name, text)| quoted(&format!("{name}={text}")));
    let variables = String::from_iter(variables.map(|one| format!("Environment={one}\n")));
    let limits = match owner {
        // Root may need its capabilities to read the files that the configuration names.
        Some((0, _)) => format!("{CALLS}{KERNEL}"),
        Some(_) => format!("{CALLS}{KERNEL}CapabilityBoundingSet=CAP_NET_BIND_SERVICE\n"),
        None => CALLS.into(),
    };
    let codes = FINAL.map(|code| code.to_string()).join(" ");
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
         WorkingDirectory=-{directory}/\n\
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
        stop = 4 * CLOSE_WITHIN.as_secs(),
    )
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
    format!("\"{}\"", String::from_iter(escaped))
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
        assert_eq!(Vec::from_iter(unit.lines().filter(|it| it.starts_with("User="))), ["User=7"]);
        assert!(with_low_ports(&unit).contains("\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n"));
    }
}
