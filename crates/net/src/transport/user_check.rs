//! Checks in a handshake that the peer is a node of the same user (ADR 0172). QUIC and plain TCP
//! differ only in how they carry the proof, and in what binds it to the connection.

use std::net::SocketAddr;

use knhk_mesh_core::identity::NodeId;
use tokio::sync::oneshot;

use super::state::TransportState;
use super::{DialError, Event};
use crate::admission::{Role, UserProof, Users};

/// What a handshake has shown about a peer that has proved its node key.
pub(super) struct Peer<'a> {
    pub(super) node: NodeId,
    pub(super) role: Role,
    pub(super) proof: Option<UserProof>,
    /// What is unique to the connection.
    pub(super) binding: &'a [u8],
    /// The peer's socket, if it speaks protocol version 7 and nothing is between the two ends.
    pub(super) old_socket: Option<Socket>,
}

/// A socket of the system.
#[derive(Clone, Copy)]
pub(super) enum Socket {
    Udp(SocketAddr),
    Tcp(SocketAddr),
}

/// Admits `peer` as far as its user is concerned, or fails with [`DialError::OtherUser`].
pub(super) async fn check(local: &TransportState, peer: Peer<'_>) -> Result<(), DialError> {
    let trust = &local.trust;
    let Some(user) = trust.user.as_ref().filter(|user| user.users != Users::All) else {
        return Ok(());
    };

    // An early hello has no proof, also if it was lost and comes again after the handshake.
    if peer.proof.is_none() && trust.admits_user_of(&peer.node) {
        return Ok(());
    }

    let has_key =
        peer.proof.is_some_and(|proof| user.key.has_made(&proof, peer.role, peer.binding));
    let is_own_and_old = !has_key && is_old_node_of_own_user(&peer).await;

    // Old nodes dial a node that they know. With a data folder, that one would know them too.
    let is_dialler = matches!(peer.role, Role::Dialler);
    let would_be_known = is_dialler && local.settings.folder.is_some();
    if has_key || (is_own_and_old && !would_be_known) {
        trust.admit_as_own_user(peer.node);
        return Ok(());
    }

    if user.users == Users::OwnAfterUpgrade {
        let (reply, is_admitted) = oneshot::channel();
        let is_expected = is_own_and_old || !is_dialler;
        // If the node has stopped, there is no reply.
        let _ = local.events.send(Event::OtherUser { node: peer.node, is_expected, reply }).await;
        if is_admitted.await == Ok(true) {
            return Ok(());
        }
    }
    Err(DialError::OtherUser)
}

/// A node that starts without records cannot know that its mesh is being upgraded, and anybody can
/// claim an old version. So the system has to say whose socket the peer has.
async fn is_old_node_of_own_user(peer: &Peer<'_>) -> bool {
    let Some(socket) = peer.old_socket else { return false };
    tokio::task::spawn_blocking(move || is_own(socket)).await.unwrap_or(false)
}

/// Whether `socket` is on loopback, and all sockets with its port are this user's.
#[cfg(target_os = "linux")]
fn is_own(socket: Socket) -> bool {
    let (addr, tables) = match socket {
        Socket::Udp(addr) => (addr, ["/proc/net/udp", "/proc/net/udp6"]),
        Socket::Tcp(addr) => (addr, ["/proc/net/tcp", "/proc/net/tcp6"]),
    };
    if !addr.ip().to_canonical().is_loopback() {
        return false;
    }

    let mut owners = Vec::new();
    for path in tables {
        match std::fs::read_to_string(path) {
            Ok(table) => owners.extend(table.lines().filter_map(|line| owner(line, addr.port()))),
            // The system has no IPv6.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(_) => return false,
        }
    }

    let user = rustix::process::geteuid().as_raw();
    !owners.is_empty() && owners.iter().all(|owner| *owner == user)
}

#[cfg(not(target_os = "linux"))]
const fn is_own(socket: Socket) -> bool {
    let (Socket::Udp(_addr) | Socket::Tcp(_addr)) = socket;
    false
}

/// The user id in a `line` of a table of sockets, if that socket is open and has the local `port`.
#[cfg(target_os = "linux")]
fn owner(line: &str, port: u16) -> Option<u32> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, local, _, _, _, _, _, user, _, inode, ..] = fields[..] else { return None };
    let (_, local_port) = local.split_once(':')?;

    // A TCP connection that its process has closed is listed as root's, without an inode.
    if u16::from_str_radix(local_port, 16) != Ok(port) || inode == "0" {
        return None;
    }
    user.parse().ok()
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_the_table_of_sockets_names_the_owner_of_an_open_port() {
        let line = |inode: u32| {
            format!("  7: 0100007F:2328 00000000:0000 07 0:0 00:0 00000000  65534   0 {inode} 2 0")
        };
        assert_eq!(owner(&line(4_711), 9_000), Some(65_534));
        assert_eq!(owner(&line(4_711), 9_001), None);
        assert_eq!(owner(&line(0), 9_000), None);
        assert_eq!(owner("sl local_address rem_address st tx rx tr tm retr uid inode", 0), None);
    }

    #[test]
    fn only_an_open_socket_on_loopback_is_this_users() {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let addr = socket.local_addr().unwrap();

        assert!(is_own(Socket::Udp(addr)));
        assert!(!is_own(Socket::Udp(SocketAddr::from(([192, 0, 2, 1], addr.port())))));
        assert!(!is_own(Socket::Tcp(SocketAddr::from(([127, 0, 0, 1], 0)))));
    }
}
