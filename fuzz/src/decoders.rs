//! The targets for decoders of bytes from other nodes. What decodes has to be within its limits and
//! encode to the same bytes. Each function returns whether its input was valid.

use bytes::Bytes;
use knhk_mesh_core::admission::{Denial, Invitation, Pass, Right, Rights};
use knhk_mesh_core::codec::{Reader, Writer};
use knhk_mesh_core::crdt::value::{Body, Payload};
use knhk_mesh_core::crdt::{ValueKind, key_of};
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::frame::header::HEADER_LEN;
use knhk_mesh_core::frame::{Job, Kind, Record, Slot, Tag, Unverified, verify};
use knhk_mesh_core::identity::{Genesis, Signer as _};
use knhk_mesh_core::membership::{Announced, Member};
use knhk_mesh_core::messages::{MAX_REFS, Message, RangeContent, Ranges};
use knhk_mesh_core::peer_registry::PeerInfo;
use knhk_mesh_core::time::WallMs;

use crate::batch_format::{MAX_BODY_BYTES, MAX_MESSAGE_BYTES, MAX_MESSAGES, body_bytes};
use crate::batch_format::{decode, encode};
use crate::forge::keypair;

/// Reads values in any order. The first byte is the number of reads, the next bytes choose them,
/// and the rest is the message.
pub fn codec_reader(input: &[u8]) -> bool {
    let Some((&reads, rest)) = input.split_first() else { return false };
    let Some((plan, message)) = rest.split_at_checked(usize::from(reads)) else { return false };
    let mut reader = Reader::new(message);
    let mut again = Writer::default();
    for &choice in plan {
        let read = match choice % 8 {
            0 => reader.u8().map(|v| again.u8(v).len()),
            1 => reader.u16().map(|v| again.u16(v).len()),
            2 => reader.u32().map(|v| again.u32(v).len()),
            3 => reader.u64().map(|v| again.u64(v).len()),
            4 => reader.i64().map(|v| again.i64(v).len()),
            5 => reader.array::<32>().map(|v| again.bytes(&v).len()),
            6 => reader.take(usize::from(choice)).map(|v| again.bytes(v).len()),
            _ => count(&mut reader, &mut again, usize::from(choice)),
        };
        if read.is_err() {
            return false;
        }
        assert_eq!(again.len() + reader.remaining(), message.len());
    }
    assert_eq!(reader.end().is_ok(), reader.remaining() == 0);
    again.bytes(reader.rest());
    assert_eq!(again.into_vec(), message);
    true
}

fn count(reader: &mut Reader<'_>, again: &mut Writer, max: usize) -> Result<usize, Refused> {
    let n = reader.count(max, 3)?;
    assert!(n <= max && n * 3 <= reader.remaining());
    let n = u16::try_from(n).expect("a count has two bytes");
    Ok(again.u16(n).len())
}

/// A signed message of the default mesh.
pub fn signed(input: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(input);
    let Ok(message) = Unverified::read(&bytes) else { return false };
    let header = message.header().clone();
    let tag = message.tag();
    let fields = &header.fields;
    let mut again = Writer::default();
    header.write(again.u8(tag as u8));
    assert_eq!(again.into_vec(), input[..1 + HEADER_LEN]);

    let mut found = 0;
    for (seq, record) in message.records() {
        found += 1;
        assert!(seq >= fields.seq_lo && seq < fields.seq_end());
        assert!(record.head.hlc <= fields.hlc_max && record.head.slot.0 < Slot::END);
        assert!(record.payload.len() <= record.head.slot.max_payload());
    }
    match tag {
        Tag::Frame => assert_eq!(found, usize::from(fields.count)),
        Tag::Proof => assert!((1..=usize::from(fields.count)).contains(&found)),
        Tag::Head | Tag::Conviction => assert_eq!(found, 0),
    }
    let Ok(verified) = verify(Job::new(message, Genesis::default().mesh_id())) else {
        return false;
    };
    assert_eq!(verified.bytes(), &bytes);
    assert_eq!(verified.leaves().len(), found);
    assert!(verified.leaves().iter().all(|leaf| verified.record(leaf).is_some()));
    assert_eq!(verified.other().is_some(), tag == Tag::Conviction);
    true
}

/// A control message.
pub fn message(input: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(input);
    let Ok(message) = Message::decode(&bytes) else { return false };
    assert_eq!(message.encode(), bytes);
    match &message {
        Message::Have(_, refs) | Message::Want(_, refs) => assert!(refs.len() <= MAX_REFS),
        Message::Ranges(ranges) => check_ranges(ranges),
        _ => {}
    }
    true
}

fn check_ranges(ranges: &Ranges) {
    assert!(ranges.ranges.len() <= Ranges::MAX_RANGES);
    for pair in ranges.ranges.windows(2) {
        assert!(pair[0].prefix.first() < pair[1].prefix.first());
        assert!(!pair[0].prefix.contains(pair[1].prefix.first()), "ranges are disjoint");
    }
    for range in &ranges.ranges {
        if let RangeContent::Items { items, .. } = &range.content {
            assert!(items.len() <= Ranges::MAX_ITEMS);
            assert!(items.iter().all(|(at, _)| range.prefix.contains(*at)));
            assert!(items.is_sorted_by(|a, b| a < b));
        }
    }
}

/// Any number of records.
pub fn record(input: &[u8]) -> bool {
    let mut reader = Reader::new(input);
    let mut at = 0;
    while let Ok(record) = Record::read(&mut reader) {
        let head = &record.head;
        let end = input.len() - reader.remaining();
        let slot = knhk_mesh_core::frame::SlotId::of(&input[at..end]);
        assert_eq!(head.encode_in(slot, record.agent, record.payload), input[at..end]);
        assert!(head.slot.0 < Slot::END);
        assert!(record.payload.len() <= head.slot.max_payload());
        assert_eq!(Record::stored(&input[at..end]), Some(record));
        at = end;
    }
    at > 0 && at == input.len()
}

/// The payload of a record. The first byte is its kind.
pub fn value(input: &[u8]) -> bool {
    let Some((&kind, bytes)) = input.split_first() else { return false };
    let kind = Kind(kind);
    let Ok(payload) = Payload::decode(kind, bytes) else {
        // The kinds of protocol version 2 have no `Payload`.
        assert!(key_of(kind, bytes).is_none() || kind >= Kind::CLEAR_MULTI);
        return false;
    };
    assert_eq!(payload.encode(), bytes);
    assert_eq!(payload.body.kind(), kind);
    let value_kind = ValueKind::of(kind).expect("only application kinds decode");
    assert_eq!(key_of(kind, bytes), Some((value_kind, payload.key)));
    if let Body::Multi { seen, .. } | Body::Add { seen, .. } | Body::Remove { seen, .. } =
        payload.body
    {
        assert!(seen.iter().count() <= 64 && seen.iter().is_sorted_by(|a, b| a.0 < b.0));
    }
    true
}

/// A member record. Addresses that cannot be dialled are dropped, and fields of later versions are
/// ignored.
pub fn member(input: &[u8]) -> bool {
    let Ok(member) = Member::decode(input) else { return false };
    let again = member.encode();
    assert_eq!(Member::decode(&again).as_ref(), Ok(&member));
    let announced = Announced::decode_with_member(input).map(|(_, announced)| announced);
    let whole = announced.as_ref().map(|announced| announced.encode_with(member.clone()));
    let reread = Announced::decode_with_member(&whole.unwrap_or_default());
    assert_eq!(reread.map(|(_, announced)| announced), announced);
    assert!(announced.is_ok());
    let count = 5 + member.name.len() + member.region.len() + member.zone.len();
    let dropped = input[count] != again[count];
    // The last byte has flags. It may be missing, and later versions may set further bits.
    assert!(dropped || input.starts_with(&again[..again.len() - 1]));
    assert!(member.addresses.len() <= PeerInfo::MAX_ADDRESSES);
    assert!(member.region.len() <= PeerInfo::MAX_NAME && member.zone.len() <= PeerInfo::MAX_NAME);
    true
}

/// An invitation, a pass or a denial, as the first byte says.
pub fn admission(input: &[u8]) -> bool {
    let Some((kind, bytes)) = input.split_first() else { return false };
    let key = keypair(0).node_id();
    let mesh = Genesis::default().mesh_id();
    // Any input also goes to both decoders of rights.
    if let Ok(rights) = Rights::decode(bytes) {
        assert!(bytes.len() <= Rights::MAX_LEN && rights.covers(&rights));
        assert_eq!(rights.encode(), bytes);
    }
    if let Ok(Ok(right)) = str::from_utf8(bytes).map(str::parse::<Right>) {
        assert_eq!(right.to_string().as_bytes(), bytes);
    }
    match kind % 3 {
        0 => {
            let Ok(text) = std::str::from_utf8(bytes) else { return false };
            let Ok(invitation) = text.parse::<Invitation>() else { return false };
            assert_eq!(invitation.to_string().parse(), Ok(invitation));
            true
        }
        1 => {
            let Ok(pass) = Pass::decode(bytes) else { return false };
            assert!(bytes.len() <= Pass::MAX_LEN);
            assert_eq!(pass.encode(), bytes);
            pass.check(&pass.terms().node, &key, &mesh, WallMs(1)).is_ok()
        }
        _ => {
            let Ok(denial) = Denial::decode(bytes) else { return false };
            assert_eq!(denial.encode(), bytes);
            denial.check(&key, &mesh).is_ok()
        }
    }
}

/// A batch of messages.
pub fn batch(input: &[u8]) -> bool {
    let Ok((lane, messages)) = decode(&Bytes::copy_from_slice(input)) else { return false };
    assert!(messages.len() <= MAX_MESSAGES && body_bytes(&messages) <= MAX_BODY_BYTES);
    assert!(messages.iter().all(|message| message.len() <= MAX_MESSAGE_BYTES));
    let plain = encode(lane, &messages, false);
    let is_packed = input[0] & 0x80 != 0;
    assert!(is_packed || plain == input);
    for wire in [plain, encode(lane, &messages, true)] {
        assert_eq!(decode(&wire), Ok((lane, messages.clone())));
    }
    true
}

/// What postcard encodes: requests, answers, announcements, indexes of agents, and the rows of a
/// voter's log. The first byte selects the kind.
pub fn postcard(input: &[u8]) -> bool {
    use knhk_mesh::fuzzing::{decode, kinds};
    let Some((kind, bytes)) = input.split_first() else { return false };
    let kinds = kinds();
    decode(kinds[usize::from(*kind) % kinds.len()], bytes).is_some()
}

/// The datagrams of one link with a relay, each behind its length.
pub fn relay(input: &[u8]) -> bool {
    let mut r = Reader::new(input);
    let mut next = || r.u16().and_then(|length| r.take(length.into())).ok();
    let datagrams: Vec<&[u8]> = std::iter::from_fn(&mut next).collect();
    !knhk_mesh::fuzzing::relay_datagrams(&datagrams).is_empty()
}

/// A host, an invitation with hosts, the URL of a proxy with its exceptions, or a proxy's answer.
pub fn hosts(input: &[u8]) -> bool {
    use knhk_mesh::admission::InvitationLine;
    use knhk_mesh::{Host, Proxy};
    let text = String::from_utf8_lossy(input);
    let host = text.parse::<Host>().inspect(|host| {
        assert_eq!(host.to_string().parse().as_ref(), Ok(host));
    });
    let line = text.parse::<InvitationLine>().inspect(|line| {
        assert!(line.hosts.len() <= 4 && line.hosts.iter().all(|host| host.port().is_some()));
        assert_eq!(line.to_string().parse().as_ref(), Ok(line));
    });
    if let Some(rights) = knhk_mesh::fuzzing::rights_of_query(&format!("?allow={text}")) {
        assert!(!rights.is_all());
        assert_eq!(Rights::decode(&rights.encode()), Ok(rights));
    }
    let (url, exceptions) = text.split_once('\n').unwrap_or((&text, ""));
    let proxy = Proxy::new(url, exceptions).inspect(|proxy| {
        assert!(!format!("{proxy:?}").contains('@'), "the password is shown");
    });
    knhk_mesh::fuzzing::proxy_connects(input) || host.is_ok() || line.is_ok() || proxy.is_ok()
}

/// The entries of a write-ahead log, and damage to it.
pub fn wal(input: &[u8]) -> bool {
    knhk_mesh::fuzzing::write_ahead_log(input).is_some_and(|valid| valid > 0)
}
