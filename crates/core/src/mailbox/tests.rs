//! The mailbox without a node.

use super::*;
use crate::disk::{Disk, DiskQueue};
use crate::error::WriteError;
use crate::identity::{Incarnation, Seq};
use crate::mail::Mail;
use crate::membership::Announced;
use crate::mesh_version::{Joining, MeshVersion};
use crate::messages::Message;
use crate::pacer::SendBudget;
use crate::presence::tests::{Effects, Mesh, TIMES, id};
use crate::time::Hlc;

/// All that the mailbox of node 1 borrows.
struct Surroundings {
    mesh: Mesh,
    version: MeshVersion,
    send_budget: SendBudget,
    queue: DiskQueue,
    effects: Effects,
}

impl Surroundings {
    fn new() -> Self {
        Surroundings {
            mesh: Mesh::new(),
            version: MeshVersion::new(),
            send_budget: SendBudget::default(),
            queue: DiskQueue::default(),
            effects: Effects::default(),
        }
    }

    fn at(&mut self, ms: u64) -> Context<'_> {
        Context {
            now: Time::from_ms(ms),
            times: TIMES,
            latest_stamp: Hlc::default(),
            incarnation: Incarnation(1),
            shown_phase: Phase::Ready,
            roster: self.mesh.roster(),
            version: &self.version,
            joining: Joining { was_confirmed: true, has_joined: true, is_healthy: true },
            is_catching_up: false,
            is_behind: false,
            send_budget: &mut self.send_budget,
            disk: Disk { queue: &mut self.queue, incarnation: Some(Incarnation(1)) },
            sink: &mut self.effects,
        }
    }
}

fn draft(to: NodeId) -> Draft {
    Draft { to, to_agent: String::new(), from_agent: String::new(), payload: "text".into() }
}

#[test]
fn a_batch_is_acknowledged_only_when_it_is_on_disk() {
    for is_stored in [true, false] {
        let (mut around, mut mailbox) = (Surroundings::new(), Mailbox::default());
        let (sender, peer) = (id(2), around.mesh.add_linked(2));
        let Draft { to_agent, from_agent, payload, .. } = draft(id(1));
        let id = MailId { incarnation: Incarnation(1), seq: Seq(1) };
        let mail = Mail {
            id,
            from_agent,
            to_agent,
            time: TIMES.mesh,
            payload,
            written: Default::default(),
        };

        mailbox.on_batch(&mut around.at(0), peer, &[mail]);
        mailbox.on_timeout(&mut around.at(1_000));
        assert!(around.effects.sent.is_empty());

        let write = around.effects.persisted[0];
        mailbox.on_persisted(&mut around.at(1_000), write, is_stored);
        mailbox.on_timeout(&mut around.at(2_000));

        // The first status names the ids below the first message, which needs a `Progress`.
        let is_acknowledged =
            matches!(&around.effects.sent[..], [Message::Call(call)] if is_progress(call));
        assert_eq!(is_acknowledged, is_stored, "{:?}", around.effects.sent);
        assert_eq!(mailbox.inbox().status(&sender).last == id, is_stored);
        assert_eq!(mailbox.inbox().count(""), usize::from(is_stored));
    }
}

#[test]
fn a_member_without_a_link_is_dialled_and_a_stranger_is_refused() {
    let (mut around, mut mailbox) = (Surroundings::new(), Mailbox::default());
    around.mesh.add(2, &Announced::new(1));

    mailbox.send(&mut around.at(0), WriteId(1), draft(id(2)), Default::default());
    mailbox.send(&mut around.at(0), WriteId(2), draft(id(3)), Default::default());
    assert_eq!(around.effects.refused, [(WriteId(2), WriteError::NoReceiver)]);

    mailbox.on_timeout(&mut around.at(0));
    assert_eq!(around.effects.dialled, [id(2)]);
    assert!(mailbox.has_dialled(&id(2)));
}

#[test]
fn late_reads_go_only_to_a_sender_whose_release_reads_them() {
    for protocol in [7, 8] {
        let (mut around, mut mailbox) = (Surroundings::new(), Mailbox::default());
        let mut announced = Announced::new(1);
        announced.protocol = protocol;
        around.mesh.add_linked_with(2, &announced);

        // The ids between the unread messages were read.
        for seq in (0..40).step_by(2) {
            let place = MailId { incarnation: Incarnation(1), seq: Seq(seq) };
            let mail = Mail {
                id: place,
                from_agent: String::new(),
                to_agent: String::new(),
                time: TIMES.mesh,
                payload: "text".into(),
                written: Default::default(),
            };
            mailbox.inbox.restore(place, crate::mail::Received { sender: id(2), mail });
        }

        mailbox.on_link_up(&mut around.at(0), &id(2));
        let is_plain = matches!(&around.effects.sent[..], [Message::MailStatus(_)]);
        assert_eq!((around.effects.sent.len(), is_plain), (1, protocol == 7));
    }
}
