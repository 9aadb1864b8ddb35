//! This node's open invitations, stored in the file `invitations`. Only the hash of a secret is
//! kept. Each use of a limited invitation is on disk before the pass is sent, and redeeming is
//! idempotent: a node that asks again gets a pass without another use.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use knhk_mesh_core::admission::{Invitation, Pass, Rights};
use knhk_mesh_core::codec::{Reader, Writer};
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::time::WallMs;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{AdmissionError, InvitationRefused, StandingTerms};
use crate::dropped::Dropped;
use crate::fs::new_file;
use crate::fs::sealed::{self, Unreadable};

/// The name of the file.
pub(crate) const FILE: &str = "invitations";
/// Format 2 is the content of format 1 in a checksummed envelope.
const SEALED: u32 = 2;
/// Format 3 adds rights. It is written only while an invitation has some.
const FORMAT: u32 = 3;
/// The maximum number of open invitations. A further one evicts the one that expires first, and a
/// standing one only if most are standing ones without a limit, or if there is no other.
const MAX_OPEN: usize = 256;
/// The highest limit on the uses of an invitation.
pub const MAX_USES: u32 = 1_000;
/// The read limit; no valid file is this long.
const MAX_BYTES: u64 = 16 << 20;

/// What an invitation grants.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Grant {
    /// How many nodes may use it, 1-1,000; `None` sets no limit.
    pub uses: Option<u32>,
    /// How long it can be used.
    pub within: Duration,
    /// The only region in which the nodes become members; `None` for any region.
    pub region: Option<String>,
    /// Whether the nodes may invite others. Only an admin or the node with the operator's key can
    /// grant that.
    pub inviter: bool,
    /// Whether the nodes may become leaders, which are trusted with claims. Inviters always may.
    pub may_lead: bool,
}

/// Admits any number of nodes for 24 hours.
impl Default for Grant {
    fn default() -> Self {
        let within = Duration::from_secs(24 * 3_600);
        Grant { uses: None, within, region: None, inviter: false, may_lead: true }
    }
}

/// An invitation that has not expired.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Open {
    until: WallMs,
    uses: Option<u32>,
    region: Option<String>,
    inviter: bool,
    may_lead: bool,
    ephemeral: bool,
    admin: bool,
    rights: Rights,
    /// Whether the entry only counts the uses of a standing invitation. Removing it would not end
    /// that invitation, but reset its count.
    standing: bool,
    /// The first [`MAX_USES`] nodes that used it.
    used_by: BTreeSet<NodeId>,
    /// Whether `used_by` has all. Release 0.1.2 recorded them only if uses were limited.
    knows_users: bool,
}

impl Open {
    fn may_be_used_by(&self, node: &NodeId) -> bool {
        self.used_by.contains(node) || (self.uses.is_none() && !self.knows_users)
    }

    fn admits(&self, now: WallMs) -> bool {
        self.until > now && self.uses.is_none_or(|uses| self.used_by.len() < uses as usize)
    }
}

/// The id and the terms of an invitation that still admits. It holds no secret.
// The order of the fields is part of the protocol.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OpenInvitation {
    /// Its id.
    pub id: [u8; 32],
    /// Whether it is the standing invitation of a fleet, which any inviter redeems.
    pub is_standing: bool,
    /// When it expires, in milliseconds since 1970.
    pub until_ms: u64,
    /// How many nodes may use it.
    pub uses: Option<u32>,
    /// How many nodes have used it at this inviter, counted up to 1,000.
    pub used: u32,
    /// The only region in which the nodes become members.
    pub region: Option<String>,
    /// Whether the nodes may invite others.
    pub inviter: bool,
    /// Whether the nodes are admins.
    pub admin: bool,
    /// Whether the nodes are ephemeral.
    pub ephemeral: bool,
    /// Whether the nodes may vote.
    pub may_lead: bool,
    /// The only rights of the nodes; `None` if they have all.
    pub rights: Option<Vec<String>>,
}

/// What a node gets for its invitation.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Granted {
    pub(crate) region: Option<String>,
    pub(crate) inviter: bool,
    pub(crate) may_lead: bool,
    pub(crate) ephemeral: bool,
    pub(crate) admin: bool,
    pub(crate) rights: Rights,
    /// Whether the use has to be on disk before the pass is sent.
    pub(crate) counted: bool,
}

/// All open invitations, by the hashes of their secrets.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Invitations(BTreeMap<[u8; 32], Open>);

/// The id under which `invitation` is listed and revoked. It is not secret.
#[must_use]
pub fn invitation_id(invitation: &Invitation) -> NodeId {
    NodeId(id(&invitation.secret))
}

pub(super) fn id(secret: &[u8; 16]) -> [u8; 32] {
    Sha256::digest(secret).into()
}

impl Invitations {
    /// Reads the file in `folder`, and says whether it has an older format.
    pub fn read(folder: &Path) -> Result<(Self, bool), AdmissionError> {
        let path = folder.join(FILE);
        let read = new_file::read(&path, MAX_BYTES);
        let bytes = read.map_err(|source| AdmissionError::Io { path: path.clone(), source })?;
        let Some(bytes) = bytes else { return Ok((Self::default(), false)) };
        Self::of_file(&bytes).map_err(|why| AdmissionError::unreadable(path, why, FORMAT))
    }

    /// Reads the file in `folder`, and migrates it.
    pub(crate) fn open(folder: &Path) -> Result<Self, AdmissionError> {
        let (all, is_older) = Self::read(folder)?;
        if is_older {
            // If the disk is full, the old file is still there, and the next start tries again.
            new_file::replace(&folder.join(FILE), &all.to_file())
                .or_warn("the file of invitations cannot be migrated");
        }
        Ok(all)
    }

    fn of_file(bytes: &[u8]) -> Result<(Self, bool), Unreadable> {
        // Format 1 is empty without invitations. Accepting a truncated file here is safe: it admits
        // nobody.
        if bytes.is_empty() {
            return Ok((Self::default(), true));
        }
        let (format, content) = sealed::open(bytes, FORMAT)?;
        Ok((Self::decode(content).map_err(|_| Unreadable::Damaged)?, format < SEALED))
    }

    pub(crate) fn to_file(&self) -> Vec<u8> {
        let has_rights = self.0.values().any(|open| !open.rights.is_all());
        sealed::seal(if has_rights { FORMAT } else { SEALED }, &self.encode())
    }

    /// Adds an invitation that expires at `until`.
    pub fn add(&mut self, secret: &[u8; 16], grant: Grant, until: WallMs) {
        self.insert(id(secret), grant, until, false);
    }

    fn insert(&mut self, id: [u8; 32], grant: Grant, until: WallMs, standing: bool) {
        let is_unlimited = |open: &Open| open.standing && open.uses.is_none();
        let has_many = self.0.values().filter(|open| is_unlimited(open)).count() > MAX_OPEN / 2;
        let rank = |open: &Open| (!(has_many && is_unlimited(open)), open.standing, open.until);
        let first = self.0.iter().min_by_key(|(_, open)| rank(open)).map(|(id, _)| *id);
        if self.0.len() >= MAX_OPEN
            && let Some(first) = first
        {
            self.0.remove(&first);
        }
        let Grant { uses, region, inviter, may_lead, .. } = grant;
        let may_lead = may_lead || inviter;
        let used_by = BTreeSet::new();
        let (ephemeral, admin, rights) = (false, false, Rights::all());
        let open = Open {
            until,
            uses,
            region,
            inviter,
            may_lead,
            ephemeral,
            admin,
            rights,
            standing,
            used_by,
            knows_users: true,
        };
        self.0.insert(id, open);
    }

    /// Makes the invitation with this secret one for ephemeral members.
    pub fn make_ephemeral(&mut self, secret: &[u8; 16]) {
        if let Some(open) = self.0.get_mut(&id(secret)) {
            (open.ephemeral, open.may_lead) = (true, false);
        }
    }

    /// Makes the invitation with this secret one for admins.
    pub fn make_admin(&mut self, secret: &[u8; 16]) {
        if let Some(open) = self.0.get_mut(&id(secret)) {
            open.admin = true;
        }
    }

    /// Gives the nodes that use the invitation with this secret only these rights.
    pub fn set_rights(&mut self, secret: &[u8; 16], rights: Rights) {
        if let Some(open) = self.0.get_mut(&id(secret)) {
            open.rights = rights;
        }
    }

    /// Ends all invitations except the standing ones. Returns whether there were any.
    pub fn end_all(&mut self) -> bool {
        let before = self.0.len();
        self.0.retain(|_, open| open.standing);
        self.0.len() < before
    }

    /// Ends the invitation `id`, unless it is a standing one.
    pub fn end(&mut self, id: &[u8; 32]) {
        self.0.retain(|other, open| open.standing || other != id);
    }

    /// Ends the invitations that `node` has used, except the standing ones; with `if_unknown`, also
    /// those whose users are not known. Returns whether there were any.
    pub(crate) fn end_used_by(&mut self, node: &NodeId, if_unknown: bool) -> bool {
        let before = self.0.len();
        let is_used =
            |open: &Open| open.used_by.contains(node) || (if_unknown && open.may_be_used_by(node));
        self.0.retain(|_, open| open.standing || !is_used(open));
        self.0.len() < before
    }

    pub(crate) fn has(&self, id: &NodeId) -> bool {
        self.0.contains_key(&id.0)
    }

    /// Those that still admit; with `used_by`, only those that this node may have used.
    pub(crate) fn list(&self, used_by: Option<&NodeId>, now: WallMs) -> Vec<OpenInvitation> {
        let is_wanted =
            |open: &Open| open.admits(now) && used_by.is_none_or(|node| open.may_be_used_by(node));
        let describe = |(id, open): (&[u8; 32], &Open)| OpenInvitation {
            id: *id,
            is_standing: open.standing,
            until_ms: open.until.0,
            uses: open.uses,
            used: open.used_by.len() as u32,
            region: open.region.clone(),
            inviter: open.inviter,
            admin: open.admin,
            ephemeral: open.ephemeral,
            may_lead: open.may_lead,
            rights: open.rights.texts(),
        };
        self.0.iter().filter(|(_, open)| is_wanted(open)).map(describe).collect()
    }

    /// Makes the invitations that expire after `since` expire `by_ms` earlier. Returns whether
    /// there were any.
    pub(crate) fn set_back(&mut self, since: WallMs, by_ms: u64) -> bool {
        let later = self.0.values_mut().filter(|open| !open.standing && open.until > since);
        later.map(|open| open.until.0 = open.until.0.saturating_sub(by_ms)).count() > 0
    }

    /// Counts a use by `node`, unless it used the invitation before.
    pub(crate) fn redeem(
        &mut self,
        secret: &[u8; 16],
        node: NodeId,
        now: WallMs,
    ) -> Result<Granted, InvitationRefused> {
        self.count(&id(secret), node, now)
    }

    /// Counts a use of the standing invitation `id`. Its id stands in place of the hash of a
    /// secret, so no secret redeems the entry.
    pub(crate) fn count_standing(
        &mut self,
        id: NodeId,
        terms: &StandingTerms,
        node: NodeId,
        now: WallMs,
    ) -> Result<(), InvitationRefused> {
        if !self.has(&id) {
            self.insert(id.0, Grant { uses: terms.uses, ..Grant::default() }, terms.until, true);
        }
        // An entry from an older file lacks these.
        if let Some(open) = self.0.get_mut(&id.0) {
            (open.standing, open.ephemeral) = (true, terms.ephemeral);
            (open.region, open.rights) = (terms.region.clone(), terms.rights.clone());
            open.may_lead = terms.may_lead && !terms.ephemeral;
        }
        self.count(&id.0, node, now).map(drop)
    }

    fn count(
        &mut self,
        id: &[u8; 32],
        node: NodeId,
        now: WallMs,
    ) -> Result<Granted, InvitationRefused> {
        self.0.retain(|_, open| open.until > now);
        let open = self.0.get_mut(id).ok_or(InvitationRefused::Ended)?;
        if !open.used_by.contains(&node) {
            if !open.admits(now) {
                return Err(InvitationRefused::Used);
            }
            if open.used_by.len() < MAX_USES as usize {
                open.used_by.insert(node);
            } else {
                open.knows_users = false;
            }
        }
        let Open { region, inviter, may_lead, ephemeral, admin, rights, uses, .. } = open;
        Ok(Granted {
            region: region.clone(),
            inviter: *inviter,
            may_lead: *may_lead,
            ephemeral: *ephemeral,
            admin: *admin,
            rights: rights.clone(),
            counted: uses.is_some(),
        })
    }

    fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        for (id, open) in &self.0 {
            w.bytes(id).u64(open.until.0).u32(open.uses.unwrap_or(0));
            let [inviter, no_lead, ephemeral, admin] =
                [open.inviter, !open.may_lead, open.ephemeral, open.admin].map(u8::from);
            let [limited, standing] = [!open.rights.is_all(), open.standing].map(u8::from);
            let flags = inviter | no_lead << 1 | ephemeral << 2 | admin << 3 | limited << 4;
            w.u8(flags | standing << 5 | u8::from(open.knows_users) << 6);
            if !open.rights.is_all() {
                w.bytes(&open.rights.encode());
            }
            let region = open.region.as_deref().unwrap_or_default();
            w.u8(region.len() as u8).bytes(region.as_bytes());
            w.u16(open.used_by.len() as u16);
            for node in &open.used_by {
                w.bytes(&node.0);
            }
        }
        w.into_vec()
    }

    fn decode(bytes: &[u8]) -> Result<Self, Refused> {
        let mut r = Reader::new(bytes);
        let mut all = BTreeMap::new();
        while r.remaining() > 0 {
            let id = r.array()?;
            let until = WallMs(r.u64()?);
            let uses = Some(r.u32()?).filter(|uses| *uses > 0);
            let flags = r.u8()?;
            let inviter = flags & 1 != 0;
            let may_lead = flags & 2 == 0;
            let ephemeral = flags & 4 != 0;
            let admin = flags & 8 != 0;
            let standing = flags & 32 != 0;
            let rights = if flags & 16 == 0 { Rights::all() } else { Rights::read(&mut r)? };
            let region = usize::from(r.u8()?).min(Pass::MAX_REGION);
            let region = core::str::from_utf8(r.take(region)?).map_err(|_| Refused::Malformed)?;
            let region = Some(region.to_owned()).filter(|region| !region.is_empty());
            let count = r.count(MAX_USES as usize, 32)?;
            let used_by = (0..count).map(|_| r.array().map(NodeId)).collect::<Result<_, _>>()?;
            all.insert(
                id,
                Open {
                    until,
                    uses,
                    region,
                    inviter,
                    may_lead,
                    ephemeral,
                    admin,
                    rights,
                    standing,
                    used_by,
                    knows_users: flags & 64 != 0,
                },
            );
        }
        Ok(Invitations(all))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallMs = WallMs(1_000_000);

    fn node(number: u16) -> NodeId {
        let [a, b] = number.to_le_bytes();
        let mut id = [0; 32];
        id[..2].copy_from_slice(&[a, b]);
        NodeId(id)
    }

    #[test]
    fn as_many_nodes_as_granted_use_an_invitation_and_the_disk_remembers_them() {
        let mut all = Invitations::default();
        let region = Some("eu".to_owned());
        let two =
            Grant { uses: Some(2), region: region.clone(), inviter: true, ..Grant::default() };
        all.add(&[1; 16], two, WallMs(NOW.0 + 10));
        all.make_admin(&[1; 16]);
        all.add(&[2; 16], Grant::default(), WallMs(NOW.0 + 5));
        for again in [false, true] {
            for number in [1, 2] {
                let granted = all.redeem(&[1; 16], node(number), NOW);
                let expected = Granted {
                    region: region.clone(),
                    inviter: true,
                    may_lead: true,
                    ephemeral: false,
                    admin: true,
                    rights: Rights::all(),
                    counted: true,
                };
                assert_eq!(granted, Ok(expected), "again: {again}");
            }
            assert_eq!(all.redeem(&[1; 16], node(3), NOW), Err(InvitationRefused::Used));
            all = Invitations::decode(&all.encode()).unwrap();
        }
        assert!((0..2_000).all(|i| all.redeem(&[2; 16], node(i), NOW).is_ok()));
        assert_eq!(all.redeem(&[3; 16], node(1), NOW), Err(InvitationRefused::Ended));
        let late = WallMs(NOW.0 + 5);
        assert_eq!(all.redeem(&[2; 16], node(1), late), Err(InvitationRefused::Ended));
        assert!(all.redeem(&[1; 16], node(1), late).is_ok());
        let bytes = all.encode();
        assert!((1..bytes.len()).all(|cut| Invitations::decode(&bytes[..cut]).is_err()));
    }

    #[test]
    fn every_flipped_bit_and_every_cut_of_the_file_is_damage_and_the_first_format_is_read() {
        let mut all = Invitations::default();
        all.add(&[1; 16], Grant { uses: Some(1), ..Grant::default() }, WallMs(NOW.0 + 10));
        all.add(&[2; 16], Grant::default(), WallMs(NOW.0 + 5));
        all.make_ephemeral(&[2; 16]);
        all.redeem(&[1; 16], node(1), NOW).unwrap();
        let whole = all.to_file();
        assert_eq!(Invitations::of_file(&[]), Ok((Invitations::default(), true)));
        for at in 0..whole.len() {
            let cut = Invitations::of_file(&whole[..at.max(1)]);
            assert_eq!(cut, Err(Unreadable::Damaged), "{at}");
            for bit in 0..8 {
                let mut bytes = whole.clone();
                bytes[at] ^= 1 << bit;
                assert_eq!(Invitations::of_file(&bytes), Err(Unreadable::Damaged), "{at} {bit}");
            }
        }
        assert_eq!(Invitations::of_file(&sealed::seal(4, &[])), Err(Unreadable::Newer(4)));
        let (first, is_older) = Invitations::of_file(&all.encode()).unwrap();
        assert!(is_older && first == all);
        assert_eq!(Invitations::of_file(&whole), Ok((all, false)));
    }

    #[test]
    fn rights_are_stored_in_a_format_that_older_releases_refuse() {
        let (mut all, rights) = (Invitations::default(), Rights::role("worker:lint").unwrap());
        all.add(&[1; 16], Grant::default(), WallMs(NOW.0 + 10));
        assert!(sealed::open(&all.to_file(), SEALED).is_ok());
        all.set_rights(&[1; 16], rights.clone());
        assert_eq!(sealed::open(&all.to_file(), SEALED).err(), Some(Unreadable::Newer(3)));
        let (mut read, _) = Invitations::of_file(&all.to_file()).unwrap();
        assert_eq!(read.redeem(&[1; 16], node(1), NOW).unwrap().rights, rights);
    }

    #[test]
    fn a_denial_ends_the_invitations_that_its_node_used_or_may_have_used() {
        let mut all = Invitations::default();
        (1..=3).for_each(|number| all.add(&[number; 16], Grant::default(), WallMs(NOW.0 + 10)));
        all.redeem(&[1; 16], node(5_000), NOW).unwrap();
        assert!((0..=1_000).all(|number| all.redeem(&[2; 16], node(number), NOW).is_ok()));
        all.count_standing(node(9), &StandingTerms::default(), node(5_000), NOW).unwrap();
        let (mut all, _) = Invitations::of_file(&all.to_file()).unwrap();
        assert_eq!(all.list(Some(&node(5_000)), NOW).len(), 3);
        assert!(all.end_used_by(&node(5_000), false) && !all.end_used_by(&node(5_000), false));
        assert!(all.end_used_by(&node(5_000), true), "the users of the second are not all known");
        let left: BTreeSet<_> = all.list(None, NOW).iter().map(|open| open.id).collect();
        assert_eq!(left, BTreeSet::from([id(&[3; 16]), node(9).0]));
    }

    #[test]
    fn the_uses_of_a_standing_invitation_outlast_a_restart() {
        let once = StandingTerms { uses: Some(1), ..StandingTerms::default() };
        let mut all = Invitations::default();
        all.count_standing(node(9), &once, node(1), NOW).unwrap();
        let (mut all, _) = Invitations::of_file(&all.to_file()).unwrap();
        assert_eq!(all.count_standing(node(9), &once, node(2), NOW), Err(InvitationRefused::Used));
        assert_eq!(all.count_standing(node(9), &once, node(1), NOW), Ok(()));
    }

    #[test]
    fn a_used_up_standing_invitation_stays_so_when_others_end_or_the_clock_is_set_back() {
        let once =
            StandingTerms { uses: Some(1), until: WallMs(NOW.0 + 5), ..StandingTerms::default() };
        let mut all = Invitations::default();
        all.count_standing(node(9), &once, node(1), NOW).unwrap();
        let (mut all, _) = Invitations::of_file(&all.to_file()).unwrap();
        assert!(!all.set_back(NOW, 5));
        for number in 0..MAX_OPEN as u128 {
            all.add(&number.to_le_bytes(), Grant::default(), WallMs(NOW.0 + 10));
        }
        assert!(all.end_all());
        assert!(!all.end_all());
        assert_eq!(all.count_standing(node(9), &once, node(2), NOW), Err(InvitationRefused::Used));
    }

    #[test]
    fn the_number_of_invitations_is_bounded_and_the_one_that_ends_first_goes() {
        let mut all = Invitations::default();
        let secret = |number: usize| (number as u128).to_le_bytes();
        for number in 0..=MAX_OPEN {
            all.add(&secret(number), Grant::default(), WallMs(NOW.0 + 1_000 - number as u64));
        }
        assert_eq!(all.0.len(), MAX_OPEN);
        assert!(all.redeem(&secret(MAX_OPEN), node(1), NOW).is_ok(), "the newest stays");
        assert_eq!(all.redeem(&secret(MAX_OPEN - 1), node(1), NOW), Err(InvitationRefused::Ended));
    }
}
