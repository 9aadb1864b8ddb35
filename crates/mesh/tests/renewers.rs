//! The denial of an admin that has renewed the pass of a member which it did not invite.

use std::time::Duration;

use knhk_mesh::admission::{AdmissionError, Denial, Grant, Membership, NEVER, Pass, Terms};
use knhk_mesh::clock::{WallClock, WallMs};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{JoinError, Mesh, MeshBuilder, Problem, WriteError, key_file};
use knhk_mesh_testkit::{START, await_members, eventually, invited, over};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

const CLOUD: usize = 0;
const LAPTOP: usize = 1;
const SERVER: usize = 2;
/// Long enough for a renewal, and for an inviter's check of all passes.
const SETTLE: Duration = Duration::from_secs(90);

const fn day(number: u64) -> WallMs {
    WallMs(START.0 + number * 24 * 3_600_000)
}

/// A founder that has invited an admin's laptop and a server.
struct Site {
    net: Network,
    clock: WallClock,
    folders: [TempDir; 3],
    nodes: Vec<Mesh>,
}

impl Site {
    async fn new() -> Self {
        let folders = [(); 3].map(|()| TempDir::new().unwrap());
        let (net, clock) = (Network::in_memory(1), WallClock::manual(START));
        let mut site = Site { net, clock, folders, nodes: Vec::new() };

        let cloud = site.builder(CLOUD).found().join().await.unwrap();
        let server = invited(site.builder(SERVER), &cloud).await;
        let for_admin = cloud.invite_admin(Grant::default()).await.unwrap();
        let laptop = site.builder(LAPTOP).invitation(for_admin).join().await.unwrap();
        await_members(&server, 3).await;
        sleep(SETTLE).await;
        site.nodes = vec![cloud, laptop, server];
        site
    }

    fn builder(&self, node: usize) -> MeshBuilder {
        let folder = self.folders[node].path();
        over(&self.net, node as u64 + 1).data_dir(folder).clock(self.clock.clone())
    }

    async fn start(&mut self, node: usize) {
        let builder = self.builder(node).bind(self.nodes[node].local_addr());
        self.nodes[node] = builder.join().await.unwrap();
        sleep(SETTLE).await;
    }

    async fn go_to(&self, number: u64) {
        self.clock.set(day(number));
        sleep(SETTLE).await;
    }

    fn membership(&self, node: usize) -> Membership {
        Membership::read(self.folders[node].path()).unwrap().unwrap()
    }

    /// Lets the laptop renew the server's pass on these days, while the founder is offline.
    async fn renew_at_laptop(&mut self, days: &[u64]) {
        self.nodes[CLOUD].close().await;
        for number in days {
            self.go_to(*number).await;
        }
        self.start(CLOUD).await;
        assert_eq!(self.membership(SERVER).pass.inviter(), Some(self.nodes[LAPTOP].node_id()));
    }

    /// Gives the stopped server a renewal that an honest laptop would not sign.
    fn forge(&self, until: WallMs, inviter: bool) {
        let key = key_file::load(&self.folders[LAPTOP].path().join("node.key")).unwrap();
        let (own, old) = (self.membership(LAPTOP).pass, self.membership(SERVER));
        let terms = Terms { until, inviter, ..old.pass.terms().clone() };
        let pass = Pass::sign(&key, Some(own), &old.mesh_id(), terms, Some(&old.pass));
        Membership { pass, ..old }.write(self.folders[SERVER].path()).unwrap();
    }

    /// Lets the founder see the server's pass expired, and starts the server with a forged one.
    async fn revive_server(&mut self) {
        self.nodes[SERVER].close().await;
        self.go_to(100).await;
        self.forge(day(180), false);
        self.start(SERVER).await;
    }

    async fn invite_server_again(&mut self) {
        self.nodes[SERVER] = invited(self.builder(SERVER), &self.nodes[CLOUD]).await;
    }

    async fn deny_laptop(&self) {
        let (cloud, laptop) = (&self.nodes[CLOUD], &self.nodes[LAPTOP]);
        laptop.close().await;
        let key = key_file::load(&self.folders[CLOUD].path().join("operator.key")).unwrap();
        let denial = Denial::sign(&key, &cloud.mesh_id(), laptop.node_id(), self.clock.now());
        cloud.deny(denial).await.unwrap();
    }

    async fn has_server(&self) -> bool {
        sleep(Duration::from_secs(10)).await;
        let key = self.clock.now().0.to_string();
        let _ = timeout(SETTLE, self.nodes[SERVER].set(&key, "1")).await;
        sleep(SETTLE).await;
        self.nodes[CLOUD].get(&key).await.unwrap().is_some()
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_stays_whether_or_not_its_original_pass_has_expired() {
    for days in [&[46][..], &[46, 92, 138]] {
        let mut site = Site::new().await;
        site.renew_at_laptop(days).await;
        site.deny_laptop().await;
        assert!(site.has_server().await, "{days:?}");
        assert_eq!(site.membership(SERVER).pass.inviters().count(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_was_offline_returns_and_gets_its_messages() {
    let mut site = Site::new().await;
    site.renew_at_laptop(&[46, 92]).await;
    site.nodes[SERVER].close().await;
    site.deny_laptop().await;
    site.go_to(120).await;
    site.nodes[CLOUD].close().await;
    site.start(CLOUD).await;
    site.nodes[CLOUD].send(&site.nodes[SERVER].node_id().to_string(), "hello").await.unwrap();

    site.start(SERVER).await;
    assert!(site.has_server().await);
    eventually(|| async { site.nodes[SERVER].unread().await.unwrap().0.len() == 1 }).await;
}

#[tokio::test(start_paused = true)]
async fn an_expired_pass_is_not_revived_after_the_denial() {
    let mut site = Site::new().await;
    site.nodes[SERVER].close().await;
    site.deny_laptop().await;
    site.go_to(100).await;
    site.forge(day(170), false);
    site.start(SERVER).await;
    assert!(!site.has_server().await);
    assert!(site.nodes[SERVER].health().await.unwrap().problems.contains(&Problem::RenewerDenied));
}

#[tokio::test(start_paused = true)]
async fn a_pass_that_was_revived_before_the_denial_ends_with_it() {
    let mut site = Site::new().await;
    site.nodes[SERVER].close().await;
    site.go_to(100).await;
    site.nodes[CLOUD].close().await;
    site.start(CLOUD).await;
    site.nodes[LAPTOP].close().await;

    // This pass is half over, so the server also asks the founder to renew it.
    site.forge(day(120), false);
    site.start(SERVER).await;
    assert!(site.has_server().await);
    site.go_to(101).await;
    site.deny_laptop().await;
    assert!(!site.has_server().await);
}

#[tokio::test(start_paused = true)]
async fn a_pass_with_wider_terms_is_neither_renewed_nor_replaced() {
    for until in [day(20), NEVER] {
        let mut site = Site::new().await;
        site.nodes[SERVER].close().await;
        site.nodes[LAPTOP].close().await;
        site.forge(until, true);
        site.start(SERVER).await;
        site.deny_laptop().await;
        assert!(!site.has_server().await);
    }
}

#[tokio::test(start_paused = true)]
async fn the_pass_of_a_retired_member_is_not_replaced() {
    let mut site = Site::new().await;
    site.renew_at_laptop(&[46, 92]).await;
    site.nodes[SERVER].close().await;
    sleep(SETTLE).await;
    site.nodes[CLOUD].retire(site.nodes[SERVER].node_id(), None).await.unwrap();
    site.deny_laptop().await;

    let before = site.membership(SERVER);
    site.start(SERVER).await;
    assert!(!site.has_server().await);
    assert_eq!(site.membership(SERVER), before);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_joins_again_does_not_start_with_its_void_pass() {
    let mut site = Site::new().await;
    site.renew_at_laptop(&[46, 92]).await;
    site.nodes[SERVER].close().await;
    site.deny_laptop().await;

    site.invite_server_again().await;
    assert_eq!(site.membership(SERVER).pass.inviters().count(), 0);
    assert!(site.has_server().await);
}

#[tokio::test(start_paused = true)]
async fn a_member_whose_renewal_is_refused_can_join_again() {
    let mut site = Site::new().await;
    site.revive_server().await;
    site.nodes[SERVER].close().await;

    site.invite_server_again().await;
    assert_eq!(site.membership(SERVER).pass.inviters().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_inviter_replaces_no_revived_pass_before_or_after_its_first_check() {
    let mut site = Site::new().await;
    site.revive_server().await;
    site.deny_laptop().await;
    site.nodes[CLOUD].close().await;
    std::fs::remove_file(site.folders[CLOUD].path().join("renewals")).unwrap();
    site.start(CLOUD).await;
    assert!(!site.has_server().await);

    // The check needs a link.
    let _peer = invited(over(&site.net, 9).clock(site.clock.clone()), &site.nodes[CLOUD]).await;
    assert!(!site.has_server().await);
    assert!(site.folders[CLOUD].path().join("renewals").exists());
}

#[tokio::test(start_paused = true)]
async fn an_inviter_whose_clock_goes_back_forgets_no_lapse() {
    for has_laptop in [true, false] {
        let mut site = Site::new().await;
        site.revive_server().await;
        if !has_laptop {
            site.nodes[LAPTOP].close().await;
        }

        site.nodes[CLOUD].close().await;
        let own = WallClock::manual(day(100));
        let builder = site.builder(CLOUD).bind(site.nodes[CLOUD].local_addr());
        site.nodes[CLOUD] = builder.clock(own.clone()).join().await.unwrap();
        for time in [day(100), WallMs(day(100).0 - 2 * 3_600_000), day(100)] {
            own.set(time);
            sleep(SETTLE).await;
        }

        site.deny_laptop().await;
        assert!(!site.has_server().await, "{has_laptop}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_ephemeral_member_whose_pass_has_expired_brings_its_records_no_more() {
    let mut site = Site::new().await;
    let folder = TempDir::new().unwrap();
    let builder =
        |site: &Site| over(&site.net, 9).data_dir(folder.path()).clock(site.clock.clone());
    let invitation = site.nodes[CLOUD].invite_ephemeral(Grant::default()).await.unwrap();
    let runner = builder(&site).invitation(invitation).join().await.unwrap();
    for node in &site.nodes {
        node.close().await;
    }

    // It runs all the time, so it has not lapsed by its own record.
    runner.set("key", "offline").await.unwrap();
    site.go_to(8).await;
    assert_eq!(runner.set("key", "later").await.unwrap_err(), WriteError::PassExpired);
    let problem = runner.health().await.unwrap().problems[0].to_string();
    assert!(problem.contains("without what it has written offline"), "{problem}");
    runner.close().await;
    assert!(!runner.has_left());

    site.start(CLOUD).await;
    let invitation = site.nodes[CLOUD].invite_ephemeral(Grant::default()).await.unwrap();
    let refused = builder(&site).invitation(invitation).join().await.unwrap_err();
    assert!(matches!(refused, JoinError::Admission(AdmissionError::Left)), "{refused}");
}
