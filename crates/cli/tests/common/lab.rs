//! Network namespaces, which a bridge connects. Links are set down at the bridge, so the interfaces
//! of the nodes stay up, as with a broken cable.
//!
//! ```text
//!   machine 1 .. n, each in its namespace ── veth ──┐
//!                                                   ├── bridge, in the namespace of the hub
//!                          cut: ip link set down ───┘
//! ```

use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use knhk_mesh_testkit::{Run, binary, isolated, program};

/// Runs `ip` with the arguments in `line`. It has to succeed.
#[track_caller]
pub(crate) fn ip(line: &str) {
    program("ip").args(line.split_whitespace()).succeed();
}

/// The address of machine `i`; the first is 1.
pub(crate) fn address(i: usize) -> String {
    format!("10.99.0.{i}")
}

/// The namespaces and the bridge, which are removed when dropped.
pub(crate) struct Lab {
    name: String,
    machines: usize,
}

impl Lab {
    /// Builds `machines` namespaces, which needs root and `ip`.
    pub(crate) fn open(machines: usize) -> Lab {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        let lab = Lab { name: format!("knhk{}-{n}", std::process::id()), machines };

        let hub = lab.hub();
        ip(&format!("netns add {hub}"));
        ip(&format!("-n {hub} link add bridge type bridge"));
        ip(&format!("-n {hub} link set bridge up"));
        for i in 1..=machines {
            let own = lab.of(i);
            ip(&format!("netns add {own}"));
            ip(&format!("-n {hub} link add port{i} type veth peer name eth0 netns {own}"));
            ip(&format!("-n {hub} link set port{i} master bridge"));
            ip(&format!("-n {hub} link set port{i} up"));
            ip(&format!("-n {own} addr add {}/24 dev eth0", address(i)));
            ip(&format!("-n {own} link set eth0 up"));
            ip(&format!("-n {own} link set lo up"));
        }
        lab
    }

    fn hub(&self) -> String {
        format!("{}-hub", self.name)
    }

    /// The name of the namespace of machine `i`.
    pub(crate) fn of(&self, i: usize) -> String {
        format!("{}-{i}", self.name)
    }

    /// Sets the links of `nodes` down or up at the bridge.
    pub(crate) fn cables(&self, nodes: &[usize], state: &str) {
        for i in nodes {
            ip(&format!("-n {} link set port{i} {state}", self.hub()));
        }
    }

    /// The binary, inside the namespace of machine `i`.
    pub(crate) fn command(&self, i: usize) -> Command {
        let mut command = isolated("ip");
        command.args(["netns", "exec", &self.of(i)]).arg(binary());
        command
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // The links are removed with their namespaces.
        for name in (1..=self.machines).map(|i| self.of(i)).chain([self.hub()]) {
            // After a failure in `open`, some of them do not exist, or `ip` does not.
            program("env").args(["ip", "netns", "del", &name]).finish();
        }
    }
}
