//! Tells the log, `/metrics` and commands what a node waits for while it asks for its pass. Nothing
//! answers at the control socket until it has joined.

use knhk_mesh::config_file::NodeConfig;

use crate::control::socket::Socket;
use crate::failure::Failure;
use crate::node::log::{Log, text};
use crate::node::telemetry::Export;

pub(super) struct JoinProgress<'a> {
    config: &'a NodeConfig,
    socket: &'a Socket,
    export: &'a Export,
    log: Log,
}

impl<'a> JoinProgress<'a> {
    pub(super) const fn new(
        config: &'a NodeConfig,
        socket: &'a Socket,
        export: &'a Export,
        log: Log,
    ) -> Self {
        JoinProgress { config, socket, export, log }
    }

    pub(super) fn begin(&self) {
        // A node that starts again has its pass.
        if self.config.membership().is_none() {
            let seeds = Vec::from_iter(self.config.seeds().map(ToString::to_string)).join(", ");
            self.report(&format!("no answer yet from its seeds {seeds}"), false);
        }
    }

    pub(super) fn failed(&self, why: &Failure) {
        self.report(&why.message, true);
        self.log.warn("waiting for an inviter", &[("why", text(why))]);
    }

    pub(super) fn end(&self) {
        self.socket.set_join_note("");
    }

    fn report(&self, why: &str, has_failed: bool) {
        self.socket.set_join_note(why);
        let region = self.config.node.region.as_deref().unwrap_or_default();
        self.export.report_joining(region, has_failed);
    }
}
