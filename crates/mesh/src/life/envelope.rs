//! Envelopes: batches of direct messages, encrypted for a third member to forward. The key is
//! derived from the keys of sender and receiver, so only the receiver can read them, and it knows
//! who wrote them.

use bytes::Bytes;
use knhk_mesh_core::crdt::op::MAX_VALUE;
use knhk_mesh_core::identity::{Keypair, MeshId, NodeId, Signer as _};
use knhk_mesh_core::mail::{Mail, MailId};
use knhk_mesh_core::messages::Message;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};

use crate::dropped::Dropped;

const DOMAIN: &[u8] = b"knhk-mesh parcel v1\0";
/// The most bytes of messages in an envelope. It has to fit into one direct message together with a
/// node id, a nonce, a tag and the header of the batch.
const MAX_BYTES: usize = MAX_VALUE - 32 - NONCE_LEN - 16 - 8;
/// The most messages in a batch.
const MAX_MESSAGES: usize = 256;

fn key(shared: &[u8; 32], mesh: &MeshId, from: &NodeId, to: &NodeId) -> Option<LessSafeKey> {
    let info = [&mesh.0[..], &from.0, &to.0];
    let secret = Salt::new(HKDF_SHA256, DOMAIN).extract(shared);
    Some(LessSafeKey::new(UnboundKey::from(secret.expand(&info, &CHACHA20_POLY1305).ok()?)))
}

fn seal(own: &Keypair, mesh: &MeshId, to: &NodeId, mails: &[Mail]) -> Option<Vec<u8>> {
    let key = key(&own.agree(to)?, mesh, &own.node_id(), to)?;
    let mut nonce = [0; NONCE_LEN];
    getrandom::fill(&mut nonce).or_warn("direct messages cannot be encrypted for forwarding")?;
    let mut sealed = Message::Mail(mails.to_vec()).encode().to_vec();
    let unique = Nonce::assume_unique_for_key(nonce);
    key.seal_in_place_append_tag(unique, Aad::empty(), &mut sealed).ok()?;
    Some([&nonce[..], &sealed].concat())
}

/// Seals `mails` for `to` in as few envelopes as possible, each with the ids in it. Stops at the
/// first message that is too long, because the receiver would refuse it after a later one.
pub(super) fn pack(
    own: &Keypair,
    mesh: &MeshId,
    to: &NodeId,
    mut mails: &[Mail],
) -> Vec<(Vec<MailId>, Vec<u8>)> {
    let mut envelopes = Vec::new();
    loop {
        let mut len = 0;
        let fits = |mail: &&Mail| {
            len += mail.wire_len();
            len <= MAX_BYTES
        };
        let (part, rest) = mails.split_at(mails.iter().take(MAX_MESSAGES).take_while(fits).count());
        let Some(sealed) = seal(own, mesh, to, part) else { return envelopes };
        if part.is_empty() {
            return envelopes;
        }

        envelopes.push((part.iter().map(|mail| mail.id).collect(), sealed));
        mails = rest;
    }
}

/// The messages in an envelope, if `from` sealed it for this node.
pub(super) fn open(
    own: &Keypair,
    mesh: &MeshId,
    from: &NodeId,
    sealed: &[u8],
) -> Option<Vec<Mail>> {
    let key = key(&own.agree(from)?, mesh, from, &own.node_id())?;
    let (nonce, sealed) = sealed.split_first_chunk()?;
    let mut sealed = sealed.to_vec();
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let plain = key.open_in_place(nonce, Aad::empty(), &mut sealed);
    let plain = plain.or_debug("a forwarded message cannot be decrypted")?;
    match Message::decode(&Bytes::copy_from_slice(plain)).ok()? {
        Message::Mail(mails) => Some(mails),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::identity::{Incarnation, Seq};
    use knhk_mesh_core::time::WallMs;

    use super::*;

    const MESH: MeshId = MeshId([7; 32]);

    fn keys() -> [Keypair; 3] {
        [1, 2, 3].map(|secret| Keypair::from_secret(&[secret; 32]))
    }

    fn mails(lengths: &[usize]) -> Vec<Mail> {
        let mail = |(len, seq): (&usize, u64)| Mail {
            id: MailId { incarnation: Incarnation(1), seq: Seq(seq) },
            from_agent: "ci".into(),
            to_agent: "coder".into(),
            time: WallMs(5),
            payload: vec![b'x'; *len].into(),
            written: Default::default(),
        };
        lengths.iter().zip(0..).map(mail).collect()
    }

    #[test]
    fn only_the_receiver_opens_an_envelope_and_only_as_one_of_its_sender() {
        let [ada, bob, forwarder] = keys();
        let (from, to) = (ada.node_id(), bob.node_id());
        let sent = mails(&[40]);
        let (_, sealed) = pack(&ada, &MESH, &to, &sent).remove(0);
        assert!(!sealed.windows(8).any(|bytes| bytes == b"xxxxxxxx"));
        assert_eq!(open(&bob, &MESH, &from, &sealed), Some(sent));
        assert_eq!(open(&forwarder, &MESH, &from, &sealed), None);
        assert_eq!(open(&bob, &MESH, &forwarder.node_id(), &sealed), None);
        assert_eq!(open(&ada, &MESH, &to, &sealed), None, "it cannot be sent back");
        assert_eq!(open(&bob, &MeshId([8; 32]), &from, &sealed), None);
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!(open(&bob, &MESH, &from, &changed), None);
            assert_eq!(open(&bob, &MESH, &from, &sealed[..at]), None);
        }
    }

    #[test]
    fn envelopes_fit_into_messages_and_keep_the_order() {
        let [ada, bob, _] = keys();
        let longest = MAX_BYTES - mails(&[0])[0].wire_len();
        let lengths = [vec![1; 300], vec![40_000, 40_000, longest, longest + 1, 1]].concat();
        let sent = mails(&lengths);
        let envelopes = pack(&ada, &MESH, &bob.node_id(), &sent);
        assert!(envelopes.iter().all(|(_, sealed)| 32 + sealed.len() <= MAX_VALUE));
        let opened =
            |(_, sealed): &(_, Vec<u8>)| open(&bob, &MESH, &ada.node_id(), sealed).unwrap();
        assert_eq!(envelopes.iter().flat_map(opened).collect::<Vec<_>>(), sent[..303]);
    }
}
