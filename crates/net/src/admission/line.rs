//! The text form of an invitation with host names. An invitation itself holds only IP addresses.
//! Names are appended, so that the joining machine resolves them: `knhk1...@vm.example.org:9000`.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use super::{Invitation, NotAnInvitation};
use crate::host::{Host, USUAL_PORT, is_private};

/// The maximum number of appended hosts.
const MAX_HOSTS: usize = 4;
/// The length of the invitation's suffix by which its end is found in a text.
const SUFFIX_LEN: usize = 6;

/// An invitation as people pass it on, with further hosts at which its mesh is found. It is a
/// secret, which [`fmt::Display`] shows and [`fmt::Debug`] does not.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct InvitationLine {
    /// The invitation.
    pub invitation: Invitation,
    /// The hosts, for `MeshBuilder::via`. Each has a port.
    pub hosts: Vec<Host>,
}

impl InvitationLine {
    /// Appends those `hosts` that the invitation does not have yet. IPv6 addresses are left out,
    /// because a shell would take their brackets for a glob.
    #[doc(hidden)]
    pub fn new(invitation: Invitation, hosts: &[Host]) -> Self {
        let port = port_of(&invitation);
        let is_new = |one: SocketAddr| one.is_ipv4() && !invitation.addresses.contains(&one);
        let hosts = hosts.iter().map(|host| host.or_port(port));
        let hosts =
            hosts.filter(|host| host.address().is_none_or(is_new)).take(MAX_HOSTS).collect();
        InvitationLine { invitation, hosts }
    }

    /// The default port for a host of this mesh that is named without one.
    #[must_use]
    pub fn port(&self) -> u16 {
        port_of(&self.invitation)
    }

    /// The hosts and addresses that a machine tries when it joins.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        let addresses = self.invitation.addresses.iter().map(ToString::to_string);
        self.hosts.iter().map(ToString::to_string).chain(addresses).collect()
    }

    /// What to do if machines in other networks cannot use any of the addresses.
    #[must_use]
    pub fn advice(&self) -> Option<String> {
        let own = self.invitation.addresses.iter().map(|address| Some(address.ip()));
        let ips: Vec<_> = self.hosts.iter().map(Host::ip).chain(own).collect();
        if ips.iter().all(|ip| ip.is_some_and(|ip| ip.is_loopback())) {
            let advice = "Only this machine can reach that. For other machines, connect this one \
                          to a network, and let the node listen there: `--bind IP:PORT`.";
            return Some(advice.into());
        }
        ips.iter().all(|ip| ip.is_some_and(is_private)).then(|| {
            format!(
                "All of its addresses are private, so it works only in this network. If others \
                 reach this machine at a public name or address, as in a cloud, let port {} \
                 through. Then run `knhk-mesh down` and `knhk-mesh up --advertise HOST`, or add \
                 `--via HOST` to `knhk-mesh join`. If only the new machine has a public address, \
                 run `knhk-mesh invite --via HOST` here, with that address.",
                self.port()
            )
        })
    }
}

/// The port of the inviter.
pub fn port_of(invitation: &Invitation) -> u16 {
    invitation.addresses.first().map_or(USUAL_PORT, SocketAddr::port)
}

impl fmt::Display for InvitationLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.invitation)?;
        self.hosts.iter().try_for_each(|host| write!(f, "@{host}"))
    }
}

impl FromStr for InvitationLine {
    type Err = NotAnInvitation;

    /// Finds the invitation in a text as [`Invitation`] does. A host that a line break has cut is
    /// left out: it lacks its port, or digits follow it.
    fn from_str(text: &str) -> Result<Self, NotAnInvitation> {
        let invitation: Invitation = text.parse()?;
        let (whole, text) = (invitation.to_string(), text.to_ascii_lowercase());
        let end = format!("{}@", &whole[whole.len() - SUFFIX_LEN..]);
        let rest = text.split_once(&end).map_or("", |(_, rest)| rest);
        let is_inside = |c: char| c.is_ascii_alphanumeric() || "@.:-_".contains(c);
        let word = rest.split(|c| !is_inside(c)).next().unwrap_or_default();
        let after = &rest[word.len()..];
        let is_port_cut = after.starts_with(char::is_whitespace)
            && after.trim_start().starts_with(|c: char| c.is_ascii_digit());
        let word =
            if is_port_cut { word.rsplit_once('@').map_or("", |(before, _)| before) } else { word };
        let hosts = word.trim_end_matches('.').split('@').filter_map(|host| host.parse().ok());
        let hosts = hosts.filter(|host: &Host| host.port().is_some()).take(MAX_HOSTS).collect();
        Ok(InvitationLine { invitation, hosts })
    }
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::identity::{MeshId, NodeId};
    use knhk_mesh_core::time::WallMs;

    use super::*;

    fn line(addresses: &[&str], hosts: &[&str]) -> InvitationLine {
        let invitation = Invitation {
            mesh: MeshId([1; 32]),
            inviter: NodeId([2; 32]),
            secret: [3; 16],
            until: WallMs(4_000),
            for_many: true,
            addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
        };
        let hosts: Vec<Host> = hosts.iter().map(|host| host.parse().unwrap()).collect();
        InvitationLine::new(invitation, &hosts)
    }

    #[test]
    fn names_follow_the_invitation_and_are_found_in_a_pasted_text() {
        let plain = line(&["10.0.0.1:7"], &["10.0.0.1", "2001:db8::1"]);
        assert_eq!(plain.to_string(), plain.invitation.to_string());
        let named = line(&["10.0.0.1:7"], &["vm.example.org", "203.0.113.2:443"]);
        assert_eq!(named.addresses(), ["vm.example.org:7", "203.0.113.2:443", "10.0.0.1:7"]);
        let mail = format!("From: ada@example.org:1\nRun \"knhk-mesh join {named}.\" Thanks");
        assert_eq!(mail.parse(), Ok(named.clone()));
        assert_eq!(mail.parse(), Ok(named.invitation.clone()));
        let cut = format!("{}@vm.exam\nple.org:7", named.invitation);
        assert_eq!(cut.parse(), Ok(plain.clone()));
        assert_eq!(format!("{}@vm.example.org:90\n00", named.invitation).parse(), Ok(plain));
    }

    #[test]
    fn advice_is_given_unless_a_name_or_a_public_address_is_there() {
        let private = ["10.0.0.1:7", "[fd00::1]:7"];
        let advice = line(&private, &[]).advice().unwrap();
        assert!(["port 7", "--advertise", "--via"].iter().all(|word| advice.contains(word)));
        assert!(line(&["127.0.0.1:7"], &[]).advice().unwrap().contains("--bind"));
        assert_eq!(line(&private, &["vm.example.org"]).advice(), None);
        assert_eq!(line(&["10.0.0.1:7", "203.0.113.2:7"], &[]).advice(), None);
    }
}
