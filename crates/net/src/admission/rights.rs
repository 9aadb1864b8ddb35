//! The rights of this node, and the form of rights in a certificate: the query of its URI.
//!
//! ```text
//!   knhk-mesh://MESH/NODE?allow=pub:build/*,write:ci/*      a reader has `?allow=`
//! ```

use knhk_mesh_core::admission::{Pass, Right, Rights};
use knhk_mesh_core::identity::NodeId;
use tokio::sync::oneshot;

use super::{Credentials, InvitationRefused, Outlook, Trust};

const QUERY: &str = "?allow=";

impl Trust {
    /// The rights against which this node checks its own actions.
    pub fn rights(&self) -> Rights {
        let state = self.state.lock();
        let of_pass = state.pass.as_ref().map(Pass::rights);
        let rights = of_pass.unwrap_or(&state.certified_rights);
        if state.ignores_rights { Rights::all() } else { rights.clone() }
    }

    /// The rights that `node` has shown in a handshake, for the moment until its member record
    /// arrives. Those of certificates are not kept.
    pub fn rights_of_peer(&self, node: &NodeId) -> Option<Rights> {
        match self.credentials {
            Credentials::None => Some(Rights::all()),
            _ => self.state.lock().peer_passes.get(node).map(|pass| pass.rights().clone()),
        }
    }

    /// The pass that `node` has shown in a handshake.
    pub fn pass_of_peer(&self, node: &NodeId) -> Option<Pass> {
        self.state.lock().peer_passes.get(node).cloned()
    }

    /// Asks the node task what it knows about the mesh, and about `signer`.
    pub(super) async fn ask_outlook(&self, signer: NodeId) -> Result<Outlook, InvitationRefused> {
        let (reply, outlook) = oneshot::channel();
        let asked = self.outlook.get().and_then(|node| node.try_send((signer, reply)).ok());
        asked.ok_or(InvitationRefused::Busy)?;
        outlook.await.map_err(|_| InvitationRefused::Busy)
    }

    /// Makes [`Trust::rights`] return all rights, for drills.
    pub fn ignore_own_rights(&self) {
        self.state.lock().ignores_rights = true;
    }
}

/// The end of the URI of a certificate with these rights.
#[cfg(any(feature = "authority", test))]
pub(super) fn to_query(rights: &Rights) -> String {
    let Some(texts) = rights.texts() else { return String::new() };
    let escape = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~:/*".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    let escaped: Vec<String> = texts.iter().map(|it| it.bytes().map(escape).collect()).collect();
    format!("{QUERY}{}", escaped.join(","))
}

/// Reads the end of a URI; `None` if it is neither empty nor a list of rights.
#[must_use]
pub fn of_query(query: &str) -> Option<Rights> {
    if query.is_empty() {
        return Some(Rights::all());
    }
    let texts = query.strip_prefix(QUERY)?.split_terminator(',');
    let list: Option<Vec<Right>> = texts.map(|text| unescape(text)?.parse().ok()).collect();
    Rights::only(list?).ok()
}

/// Decodes percent-encoding (RFC 3986).
fn unescape(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (hex, rest) = part.split_at_checked(2)?;
        // `from_str_radix` would accept a sign.
        if hex.starts_with('+') {
            return None;
        }
        bytes.push(u8::from_str_radix(hex, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_survive_a_uri_and_any_other_query_is_refused() {
        let odd = Rights::parse(&["write:a,b %ä/*".into(), "pub:x".into()], &[]).unwrap();
        assert_eq!(to_query(&odd), "?allow=write:a%2Cb%20%25%C3%A4/*,pub:x");
        for rights in [odd, Rights::all(), Rights::none()] {
            assert_eq!(of_query(&to_query(&rights)), Some(rights));
        }
        for query in [
            "?",
            "x",
            "?allow",
            "?deny=pub:x",
            "?allow=,",
            "?allow=pub:%4",
            "?allow=pub:%+A",
            "?allow=a:b",
        ] {
            assert_eq!(of_query(query), None, "{query}");
        }
    }
}
