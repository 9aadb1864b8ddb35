//! Passes and certificates warn two weeks before they end.

use std::time::Duration;

use knhk_mesh::admission::Grant;
use knhk_mesh::clock::{WallClock, WallMs};
use knhk_mesh::health::CredentialKind;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh_testkit::{START, invited, problem_names, started};

use super::{is_well, node, shows};
use tempfile::TempDir;

const DAY: Duration = Duration::from_secs(24 * 3_600);

fn on_day(day: u32) -> WallClock {
    WallClock::virtual_from(WallMs(START.0 + (DAY * day).as_millis() as u64))
}

#[tokio::test(start_paused = true)]
async fn a_pass_that_nobody_renews_is_a_problem_until_an_inviter_runs() {
    let net = Network::in_memory(1);
    let folder = TempDir::new().unwrap();
    let at = |i, day| node(&net, i).data_dir(folder.path().join(i.to_string())).clock(on_day(day));
    let ada = started(at(0, 0).found().join().await.unwrap()).await;
    let bob = invited(at(1, 0), &ada).await;
    assert_eq!(bob.inviters().await.unwrap(), [ada.node_id()], "the start waits for the members");
    assert_eq!(ada.health().await.unwrap().credentials, [], "that of an inviter never ends");
    bob.close().await;
    ada.close().await;

    let bob = started(at(1, 75).join().await.unwrap()).await;
    assert!(!problem_names(&bob).await.contains(&"pass_ends"));
    bob.close().await;
    let bob = started(at(1, 77).join().await.unwrap()).await;
    let text = shows(&bob, "pass_ends").await;
    assert!(text.contains("ends in 13 days") && text.contains("Start ada"), "{text}");
    let _ada = started(at(0, 77).join().await.unwrap()).await;
    is_well(&bob).await;
    let [pass] = &bob.health().await.unwrap().credentials[..] else { panic!() };
    assert!(pass.kind == CredentialKind::Pass && pass.left > 89 * DAY, "{pass:?}");
}

#[tokio::test(start_paused = true)]
async fn the_short_pass_of_an_ephemeral_node_is_a_problem_only_if_its_renewal_is_overdue() {
    let net = Network::in_memory(1);
    let clock = WallClock::manual(START);
    let ada = node(&net, 0).clock(on_day(0)).found().join().await.unwrap();
    let invitation = ada.invite_ephemeral(Grant::default()).await.unwrap();
    let bob = node(&net, 1).clock(clock.clone()).invitation(invitation).join().await.unwrap();
    assert!(!problem_names(&bob).await.contains(&"pass_ends"));
    net.cut([ada.local_addr()], false);
    for (hours, is_overdue) in [(90, false), (100, true)] {
        clock.set(WallMs(START.0 + hours * 3_600_000));
        assert_eq!(problem_names(&bob).await.contains(&"pass_ends"), is_overdue, "{hours}");
    }
}

#[cfg(feature = "authority")]
#[tokio::test(start_paused = true)]
async fn a_certificate_and_its_authority_are_problems_until_newer_ones_are_loaded() {
    use knhk_mesh::Identity;
    use knhk_mesh::admission::Credentials;
    use knhk_mesh::admission::authority::Authority;
    use knhk_mesh::config::Config;
    use knhk_mesh::identity::{Keypair, Signer};

    let folder = TempDir::new().unwrap();
    let [roots, certificate] = ["ca.crt", "node.crt"].map(|name| folder.path().join(name));
    let key = Keypair::from_secret(&[1; 32]);
    let (id, mesh) = (key.node_id(), Config::default().genesis.mesh_id());
    let authority = |secret, days| {
        let name = format!("authority {secret}");
        Authority::create(Keypair::from_secret(&[secret; 32]), &name, START, DAY * days).unwrap()
    };
    let (old, new) = (authority(8, 10), authority(9, 365));
    let issue = |by: &Authority, days| {
        std::fs::write(&certificate, by.issue(&mesh, &id, START, DAY * days).unwrap()).unwrap();
    };
    std::fs::write(&roots, old.pem()).unwrap();
    issue(&old, 5);
    let files = Credentials::Certificate { roots: roots.clone(), certificate: certificate.clone() };
    let ada = node(&Network::in_memory(1), 0).identity(Identity::New(key)).credentials(files);
    let ada = ada.clock(on_day(0)).join().await.unwrap();
    assert!(shows(&ada, "certificate_ends").await.contains("ends in 5 days"));
    assert!(shows(&ada, "authority_ends").await.contains("ends in 10 days"));

    issue(&old, 30);
    ada.reload_certificates().await.unwrap();
    assert_eq!(problem_names(&ada).await, ["authority_ends"]);
    std::fs::write(&roots, old.pem() + &new.pem()).unwrap();
    ada.reload_certificates().await.unwrap();
    is_well(&ada).await;
}
