//! A node that is restricted to AES-256-GCM links with all other nodes. The unit tests of
//! `transport/tls.rs` show that it refuses peers without that suite.

use std::sync::Arc;

use knhk_mesh_core::identity::{Keypair, MeshId};
use knhk_mesh_net::transport::{Event, Profile, Settings, Target, Transport};
use tokio::sync::mpsc;

fn node(secret: u8, aes_256_only: bool) -> (Transport, mpsc::Receiver<Event>) {
    let keypair = Arc::new(Keypair::from_secret(&[secret; 32]));
    let settings =
        Settings { aes_256_only, ..Settings::new(keypair, MeshId([7; 32]), Profile::Normal) };
    let (events, heard) = mpsc::channel(16);
    (Transport::quic(settings, events).unwrap(), heard)
}

#[tokio::test]
async fn a_node_with_aes_256_only_dials_and_is_dialled() {
    for restricted in [(true, true), (true, false), (false, true)] {
        let (dialler, mut dialled) = node(1, restricted.0);
        let (acceptor, mut accepted) = node(2, restricted.1);
        dialler.dial(Target { node: None, addr: acceptor.local_addr() });

        assert!(matches!(dialled.recv().await, Some(Event::Up(_))), "{restricted:?}");
        assert!(matches!(accepted.recv().await, Some(Event::Up(_))), "{restricted:?}");
    }
}
