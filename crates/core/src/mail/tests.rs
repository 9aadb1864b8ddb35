//! One sender and one receiver with disks, over a network that loses, repeats and reorders.

use core::time::Duration;
use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::time::Time;

const SENDER: NodeId = NodeId([1; 32]);
const RECEIVER: NodeId = NodeId([2; 32]);

fn mail(id: MailId, len: usize) -> Mail {
    let payload = vec![7; len].into();
    Mail {
        id,
        from_agent: String::new(),
        to_agent: "eve".into(),
        time: WallMs(1),
        payload,
        written: Default::default(),
    }
}

fn id(seq: u64) -> MailId {
    MailId { incarnation: Incarnation(1), seq: Seq(seq) }
}

#[derive(Default)]
struct Disk {
    content: BTreeMap<Bytes, Bytes>,
    waiting: Vec<OnDisk>,
}

impl Disk {
    fn flush(&mut self) {
        for (key, bytes) in self.waiting.drain(..) {
            if bytes.is_empty() {
                self.content.remove(&key);
            } else {
                self.content.insert(key, bytes);
            }
        }
    }
}

enum Packet {
    Batch(Vec<Mail>),
    Status(Progress),
}

#[derive(Default)]
struct Pair {
    now: Time,
    starts: u64,
    outbox: Outbox,
    inbox: Inbox,
    /// The disks of the sender and of the receiver.
    disks: [Disk; 2],
    last_ids: [MailId; 2],
    packets: Vec<Packet>,
    /// Messages that the sender's disk does not have yet, and those that it has.
    unsafe_ones: Vec<MailId>,
    acknowledged: Vec<MailId>,
    read: Vec<MailId>,
    /// The agents for which the messages are in turn, besides eve.
    others: &'static [&'static str],
}

impl Pair {
    fn send(&mut self) {
        self.last_ids[0] = self.last_ids[0].next(Incarnation(self.starts));
        let id = self.last_ids[0];
        // Short messages overtake, and long ones fill several batches.
        let len = if id.seq.0 % 8 < 5 { 100 } else { 30_000 / (1 + 7 * self.others.len()) };
        let agent = self.others.get(id.seq.0 as usize % 3).copied().unwrap_or("eve");
        let mail = Mail { to_agent: agent.into(), ..mail(id, len) };
        let on_disk = self.outbox.push(self.now, RECEIVER, mail);
        self.disks[0].waiting.push(on_disk);
        self.unsafe_ones.push(id);
    }

    fn pass(&mut self, time: Duration) {
        self.now = self.now + time;
        let has_token = self.starts % 2 == 1;
        let due = self.outbox.due(self.now, has_token, |_| Reach::Linked);
        let batches = due.into_iter().filter_map(|(_, batch)| batch);
        self.packets.extend(batches.map(Packet::Batch));
    }

    fn deliver(&mut self, packet: Packet) {
        match packet {
            Packet::Status(told) => {
                let told = Progress::decode(&told.encode()).unwrap();
                let lost = self.outbox.in_holes(&RECEIVER, &told);
                assert_eq!(lost, [], "without a rollback, no message counts as lost");
                let on_disk = self.outbox.on_progress(self.now, &RECEIVER, &told, false);
                self.disks[0].waiting.extend(on_disk);
            }
            Packet::Batch(batch) => {
                let start = Incarnation(self.starts);
                let last = &mut self.last_ids[1];
                let next = || {
                    *last = last.next(start);
                    *last
                };
                let now = WallMs(1);
                match self.inbox.take_allowed(now, now, SENDER, &batch, &|_| true, next) {
                    Taken::Write(on_disk) => self.disks[1].waiting.extend(on_disk),
                    Taken::Answer => self.answer(),
                    Taken::Wait => {}
                }
            }
        }
    }

    fn answer(&mut self) {
        let mut told = self.inbox.progress(&SENDER);
        told.late_reads = self.inbox.take_late_reads(&SENDER);
        self.packets.push(Packet::Status(told));
    }

    fn flush(&mut self) {
        self.disks.iter_mut().for_each(Disk::flush);
        self.acknowledged.append(&mut self.unsafe_ones);
        self.inbox.stored(&SENDER);
        self.answer();
    }

    fn restart(&mut self, end: usize) {
        self.starts += 1;
        self.disks[end].waiting.clear();
        if end == 0 {
            self.outbox = Outbox::default();
            self.unsafe_ones.clear();
        } else {
            self.inbox = Inbox::default();
        }
        for bytes in self.disks[end].content.values() {
            if Marks::is_entry(bytes) {
                let (sender, marks) = Marks::decode(bytes).unwrap();
                self.inbox.restore_marks(sender, marks);
                continue;
            }
            if Copies::is_entry(bytes) {
                self.outbox.restore_delivered(bytes).unwrap();
                continue;
            }
            if Holes::is_entry(bytes) {
                let (sender, holes) = Holes::decode(bytes).unwrap();
                self.inbox.restore_holes(sender, holes);
                continue;
            }
            match Entry::decode(bytes).unwrap() {
                Entry::Queued(to, mail) => self.outbox.restore(self.now, to, mail),
                Entry::Received(place, received) => self.inbox.restore(place, received),
                Entry::Last(sender, last) => self.inbox.restore_last(sender, last),
            }
        }
        self.outbox.finish_restore();
    }

    /// Reads a message. The disk has its removal at once.
    fn read(&mut self) {
        self.read_as("eve");
    }

    /// Everything works for `seconds`, and these agents read.
    fn work(&mut self, seconds: usize, agents: &[&str]) {
        self.flush();
        for _ in 0..seconds {
            self.pass(Duration::from_secs(1));
            for packet in core::mem::take(&mut self.packets) {
                self.deliver(packet);
                self.flush();
            }
            agents.iter().for_each(|agent| self.read_as(agent));
        }
    }

    fn read_as(&mut self, agent: &str) {
        let first = self.inbox.unread(agent).next().map(|(place, one)| (place, one.mail.id));
        if let Some((place, id)) = first {
            self.read.push(id);
            let removed = self.inbox.remove(agent, place);
            self.inbox.take_news();
            removed.iter().for_each(|(key, _)| drop(self.disks[1].content.remove(key)));
        }
    }

    fn step(&mut self, (what, which): (u8, usize)) {
        let packet = (!self.packets.is_empty()).then(|| which % self.packets.len());
        match (what, packet) {
            (0..=3, _) => self.send(),
            (4..=7, Some(at)) => {
                let packet = self.packets.swap_remove(at);
                self.deliver(packet);
            }
            (8, Some(at)) => drop(self.packets.swap_remove(at)),
            (9, Some(at)) => {
                let copy = match &self.packets[at] {
                    Packet::Batch(batch) => Packet::Batch(batch.clone()),
                    Packet::Status(status) => Packet::Status(status.clone()),
                };
                self.deliver(copy);
            }
            (10..=12, _) => self.flush(),
            (13, _) => self.inbox.failed(&SENDER),
            (14, _) => self.restart(which % 2),
            (15..=16, _) => self.read(),
            (17..=18, _) => self.pass(Duration::from_millis(which as u64 % 8)),
            _ => self.pass(Duration::from_millis(which as u64)),
        }
    }
}

proptest! {
    #[test]
    fn each_message_arrives_once_and_in_order_whatever_is_lost_and_whoever_restarts(
        steps in prop::collection::vec((0..22u8, 0..5_000usize), 0..300),
    ) {
        let mut pair = Pair { starts: 1, ..Pair::default() };
        steps.into_iter().for_each(|step| pair.step(step));
        // Now everything works again.
        pair.work(1_000, &["eve"]);
        prop_assert!(pair.read.is_sorted_by(|a, b| a < b), "{:?}", pair.read);
        prop_assert!(pair.acknowledged.iter().all(|id| pair.read.contains(id)));
        prop_assert!(pair.outbox.sent().all(|sent| sent.state == State::Read));
        let on_disk = pair.disks.map(|disk| disk.content.len());
        let of_sender = if pair.read.is_empty() { 0 } else { 2 };
        prop_assert_eq!(on_disk, [0, of_sender], "only the last id and the holes remain");
    }

    #[test]
    fn a_batch_survives_its_encoding_and_arbitrary_bytes_do_no_harm(
        lens in prop::collection::vec(0..3_000usize, 0..20),
        bytes in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let batch: Vec<Mail> = (0..).zip(lens).map(|(seq, len)| mail(id(seq), len)).collect();
        let mut w = Writer::default();
        write_batch(&mut w, &batch);
        prop_assert_eq!(w.len(), batch.iter().map(Mail::wire_len).sum::<usize>());
        prop_assert_eq!(read_batch(&mut Reader::new(&w.into_vec())), Ok(batch));
        let _ = read_batch(&mut Reader::new(&bytes));
        let _ = Status::read(&mut Reader::new(&bytes));
        let _ = Entry::decode(&bytes);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_full_inbox_holds_up_no_other_agent_and_loses_nothing_whoever_restarts(
        steps in prop::collection::vec((0..24u8, 0..5_000usize), 0..300),
    ) {
        let mut pair = Pair { starts: 1, others: &["away", "slow"], ..Pair::default() };
        // Other senders leave this one 60 KB, and 7 KB for each agent.
        let payload = Bytes::from(vec![0; 1 << 19]);
        let crowd = |pair: &mut Pair| {
            let count = if pair.inbox.knows(&NodeId([9; 32])) { 0 } else { 127 };
            for seq in 0..count {
                let (to_agent, payload) = ("x".into(), payload.clone());
                let mail = Mail { to_agent, payload, ..mail(id(seq), 0) };
                let place = MailId { incarnation: Incarnation(0), seq: Seq(seq) };
                pair.inbox.restore(place, Received { sender: NodeId([9; 32]), mail });
            }
        };
        (0..90).for_each(|_| pair.send());
        for step in steps {
            crowd(&mut pair);
            if step.0 < 22 { pair.step(step) } else { pair.read_as("slow") }
        }
        crowd(&mut pair);
        pair.work(400, &["eve"]);
        let of = |agent: u64, ids: &[MailId]| {
            ids.iter().copied().filter(|id| id.seq.0 % 3 == agent).collect::<Vec<_>>()
        };
        prop_assert!(of(2, &pair.acknowledged).iter().all(|id| pair.read.contains(id)));
        pair.work(600, &["away", "slow"]);
        prop_assert!((0..3).all(|agent| of(agent, &pair.read).is_sorted_by(|a, b| a < b)));
        prop_assert!(pair.acknowledged.iter().all(|id| pair.read.contains(id)));
        prop_assert!(pair.disks[0].content.is_empty());
    }
}

/// Sends `inbox` messages of 60,000 bytes from one sender until one does not fit.
fn fill(inbox: &mut Inbox, sender: NodeId, last: &mut u64) -> usize {
    for count in 0.. {
        *last += 1;
        let place = id(*last);
        match inbox.take(WallMs(1), sender, &[mail(place, 60_000)], || place) {
            Taken::Write(_) => inbox.stored(&sender),
            _ => return count,
        }
    }
    0
}

#[test]
fn forty_senders_do_not_fill_the_inbox_for_others_and_who_reads_makes_room() {
    let mut inbox = Inbox::default();
    let mut last = 0;
    let shares: Vec<usize> =
        (0..40).map(|i| fill(&mut inbox, NodeId([i; 32]), &mut last)).collect();
    assert_eq!(shares[0], CAPACITY / 9 / 60_256);
    assert!(shares[39] > 0, "{shares:?}");
    let first = NodeId([0; 32]);
    assert!(inbox.status(&first).is_full);
    assert_eq!(inbox.take_news().len(), 0);
    inbox.remove("adam", id(u64::MAX));
    assert_eq!(inbox.take_news().len(), 0, "the messages are for another agent");
    inbox.remove("eve", id(u64::MAX));
    assert_eq!(inbox.take_news().len(), 40);
    assert!(!inbox.status(&first).is_full);
    let deleted = inbox.forget_senders(|node| *node == first);
    assert_eq!(deleted.len(), 39 * 2, "the last id and the holes of each other sender");
    assert!(inbox.knows(&first));
}

#[test]
fn an_agent_that_reads_nothing_leaves_room_for_others_at_both_ends() {
    let mut pair = Pair { starts: 1, ..Pair::default() };
    let mut last = 0;
    let mut send = |pair: &mut Pair, agent: &str| {
        last += 1;
        let mail = Mail { to_agent: agent.into(), ..mail(id(last), 60_000) };
        let fits = pair.outbox.is_full_for(&RECEIVER, &mail).is_none();
        fits.then(|| pair.outbox.push(pair.now, RECEIVER, mail)).is_some()
    };
    for _ in 0..2 {
        while send(&mut pair, "away") {}
        pair.work(300, &[]);
    }
    assert!(pair.outbox.full_agents(&RECEIVER).eq(["away"]));
    assert!((0..20).all(|_| send(&mut pair, "eve")) && !send(&mut pair, "away"));
    pair.work(60, &["eve"]);
    assert_eq!(pair.read.len(), 20);
    let states = |agent: &str| {
        pair.outbox
            .sent()
            .filter(|sent| sent.to_agent == agent)
            .map(|sent| sent.state)
            .collect::<Vec<_>>()
    };
    assert!(states("away").ends_with(&[State::InboxFull]));
    assert!(!states("eve").contains(&State::InboxFull));
    // A plain status never says that a message is stored when it is not.
    let plain = pair.inbox.status(&SENDER);
    assert!(plain.is_full && pair.outbox.queued().all(|(_, mail)| mail.id > plain.last));
}

#[test]
fn only_a_status_on_a_new_link_can_take_a_delivery_back() {
    let mut outbox = Outbox::default();
    outbox.push(Time::ZERO, RECEIVER, mail(id(1), 10));
    let state_after = |outbox: &mut Outbox, last| {
        let status = Status { last, is_full: false, unread: vec![id(1)] };
        outbox.on_progress(Time::ZERO, &RECEIVER, &Progress::of(&status), false);
        outbox.sent().next().unwrap().state
    };

    assert_eq!(state_after(&mut outbox, id(1)), State::Delivered);
    assert_eq!(state_after(&mut outbox, id(0)), State::Delivered, "that status is late");
    outbox.expect_losses_at(&RECEIVER);
    assert_eq!(state_after(&mut outbox, id(0)), State::Queued);
}

#[test]
fn a_message_expires_after_a_week_or_when_its_receiver_is_gone() {
    let after_days = |days: u64| expiry_cutoff(WallMs(days * 86_400_000));
    let receiver_is_gone = WallMs(u64::MAX);
    for (cutoff, state) in [
        (after_days(7), State::Queued),
        (after_days(8), State::Expired),
        (receiver_is_gone, State::Expired),
    ] {
        let mut outbox = Outbox::default();
        outbox.push(Time::ZERO, RECEIVER, mail(id(1), 10));
        let mut on_disk = Vec::new();
        outbox.give_up(&RECEIVER, cutoff, |_| false, &mut on_disk);
        let steps = outbox.due(Time::ZERO, false, |_| Reach::Away);
        assert_eq!(outbox.sent().next().unwrap().state, state);
        let has_expired = state == State::Expired;
        assert_eq!((steps.is_empty(), on_disk.len()), (has_expired, usize::from(has_expired)));
        assert_eq!(outbox.next_timeout() == Time::NEVER, has_expired);
    }
}

#[test]
fn messages_that_nobody_read_for_a_week_make_room_if_it_is_scarce() {
    let mut inbox = Inbox::default();
    let mut last = 0;
    (0..40).for_each(|i| _ = fill(&mut inbox, NodeId([i; 32]), &mut last));
    let mut count_after = |days: u64| {
        last += 1;
        let now = WallMs(days * 86_400_000);
        let mail = Mail { time: WallMs(u64::MAX), ..mail(id(last), 10) };
        let sender = NodeId([99; 32]);
        inbox.take(now, sender, &[mail], || id(last));
        inbox.stored(&sender);
        inbox.unread("eve").count()
    };
    assert!(count_after(6) > 40);
    assert_eq!(count_after(8), 2);
}

#[test]
fn reading_does_not_remove_a_message_that_is_written_again_after_a_failure() {
    let mut inbox = Inbox::default();
    let mut places = 0;
    let mut next = || {
        places += 1;
        id(places)
    };
    let (first, other) = (NodeId([3; 32]), NodeId([4; 32]));
    let batch = [mail(id(1), 10)];
    assert!(matches!(inbox.take(WallMs(1), first, &batch, &mut next), Taken::Write(_)));
    inbox.failed(&first);
    inbox.take(WallMs(1), other, &batch, &mut next);
    inbox.stored(&other);
    let (read, _) = inbox.unread("eve").next().unwrap();
    assert!(matches!(inbox.take(WallMs(1), first, &batch, &mut next), Taken::Write(_)));
    inbox.stored(&first);
    inbox.remove("eve", read);
    let left: Vec<NodeId> = inbox.unread("eve").map(|(_, received)| received.sender).collect();
    assert_eq!(left, [first]);
}

#[test]
fn the_status_tells_which_messages_were_read() {
    let status = |unread: &[u64]| Status {
        last: id(100),
        is_full: false,
        unread: unread.iter().copied().map(id).collect(),
    };
    let few = status(&[5, 7]);
    assert_eq!(
        [4, 5, 6, 7, 8, 101].map(|seq| few.has_read(id(seq))),
        [true, false, true, false, true, false]
    );
    let many: Vec<u64> = (20..36).collect();
    let many = status(&many);
    assert_eq!([19, 20, 35, 36].map(|seq| many.has_read(id(seq))), [true, false, false, false]);
}

#[test]
fn a_sender_learns_that_ids_below_those_of_a_forgotten_start_were_never_stored() {
    let of_start = |start, seq| MailId { incarnation: Incarnation(start), seq: Seq(seq) };
    let mut inbox = Inbox::default();
    let mut place = id(0);
    // The later starts leave more holes than a receiver keeps.
    let later = (9..40).flat_map(|start| [of_start(start, 0), of_start(start, 1)]);
    for id in [of_start(1, 0)].into_iter().chain(later) {
        inbox.take(WallMs(1), SENDER, &[mail(id, 1)], || {
            place = place.next(Incarnation(1));
            place
        });
        inbox.stored(&SENDER);
    }
    assert!(inbox.progress(&SENDER).is_plain(), "the sender has seen the holes");

    // Its disk goes back to the first start, and its clock gives it a low incarnation.
    let mut outbox = Outbox::default();
    outbox.push(Time::ZERO, RECEIVER, mail(of_start(5, 0), 1));
    outbox.push(Time::ZERO, RECEIVER, mail(of_start(39, 1), 1));
    inbox.repeat_holes(&SENDER);
    let told = Progress::decode(&inbox.progress(&SENDER).encode()).unwrap();

    assert_eq!(outbox.in_holes(&RECEIVER, &told), [mail(of_start(5, 0), 1)]);
    outbox.on_progress(Time::ZERO, &RECEIVER, &told, false);
    let states = Vec::from_iter(outbox.sent().map(|sent| sent.state));
    assert_eq!(states, [State::Expired, State::Delivered]);
}

impl Pair {
    /// The receiver starts with an empty disk, and gets a new link with the sender.
    fn replace_receiver(&mut self) {
        self.disks[1] = Disk::default();
        self.restart(1);
        self.packets.clear();
        self.outbox.expect_losses_at(&RECEIVER);
    }

    fn unread(&self) -> Vec<MailId> {
        self.inbox.arrived_after(MailId::default()).map(|(_, one)| one.mail.id).collect()
    }
}

#[test]
fn only_unread_messages_are_delivered_again_even_behind_those_of_an_idle_agent() {
    let mut pair = Pair { starts: 1, others: &["idle"], ..Pair::default() };
    (0..150).for_each(|_| pair.send());
    pair.work(200, &["eve"]);
    let unread = pair.unread();
    assert_eq!((unread.len(), pair.read.len()), (50, 100));

    pair.restart(0);
    assert!(!pair.outbox.waits_for(&RECEIVER));
    assert!(pair.outbox.sent().map(|sent| sent.id).eq(unread.iter().copied()));
    assert!(pair.outbox.sent().all(|sent| sent.state == State::Delivered));

    pair.replace_receiver();
    pair.work(20, &[]);
    assert_eq!(pair.unread(), unread);
    pair.work(100, &["idle"]);
    assert!(pair.disks[0].content.is_empty());
}

#[test]
fn a_receiver_repeats_the_read_receipts_that_a_sender_has_missed() {
    let mut pair = Pair { starts: 1, others: &["idle"], ..Pair::default() };
    (0..150).for_each(|_| pair.send());
    pair.work(20, &[]);
    (0..100).for_each(|_| pair.read());

    pair.restart(1);
    pair.inbox.repeat_late_reads(&SENDER);
    pair.work(2, &[]);
    assert_eq!(pair.outbox.sent().filter(|sent| sent.state == State::Read).count(), 100);
}

#[test]
fn unread_messages_of_many_starts_of_their_sender_do_not_count_as_lost() {
    let mut pair = Pair { starts: 1, ..Pair::default() };
    for _ in 0..50 {
        pair.send();
        pair.work(3, &[]);
        pair.restart(0);
        pair.inbox.repeat_holes(&SENDER);
    }

    pair.work(3, &[]);
    assert_eq!(pair.outbox.sent().filter(|sent| sent.state == State::Delivered).count(), 50);
}

#[test]
fn a_copy_is_lost_if_a_later_message_reaches_the_new_disk_first() {
    let mut pair = Pair { starts: 1, ..Pair::default() };
    pair.send();
    pair.work(3, &[]);
    pair.replace_receiver();
    pair.deliver(Packet::Batch(vec![mail(id(1), 1)]));
    pair.inbox.stored(&SENDER);

    let told = pair.inbox.progress(&SENDER);
    assert_eq!(pair.outbox.in_holes(&RECEIVER, &told), [mail(id(0), 100)]);
    pair.outbox.on_progress(pair.now, &RECEIVER, &told, false);
    assert_eq!(pair.outbox.in_holes(&RECEIVER, &told), [], "it returns once");
}

#[test]
fn copies_never_take_the_capacity_of_new_messages() {
    let mut outbox = Outbox::default();
    let other = NodeId([3; 32]);
    let mut deleted = Vec::new();
    for seq in 0..1_200 {
        let (to, mail) = (if seq == 0 { other } else { RECEIVER }, mail(id(seq), 60_000));
        assert_eq!(outbox.is_full_for(&to, &mail), None);
        outbox.push(Time::ZERO, to, mail);
        deleted.extend(outbox.delete_surplus_copies());

        let status = Status { last: id(seq), is_full: false, unread: (0..16).map(id).collect() };
        outbox.on_progress(Time::ZERO, &to, &Progress::of(&status), false);
    }

    // The oldest ones of the receiver with the most have gone.
    let surplus = 1_200 - CAPACITY / 60_256;
    let expected = (1..).take(surplus).map(|seq| key_of(QUEUED, id(seq)));
    assert!(deleted.into_iter().map(|(key, _)| key).eq(expected));
}

#[test]
fn late_reads_have_these_bytes_and_have_to_rise() {
    let unread = (0..16).chain([20]).map(id).collect();
    let late_reads = LateReads::take(&mut [id(17), id(18)].into(), &unread);
    let told = Progress { late_reads, ..Progress::default() };

    let mut w = Writer::default();
    w.bytes(&Progress::default().encode()).u16(0).u16(1).u64(1).u64(15).u64(1).u64(20);
    assert_eq!(told.encode(), w.into_vec());
    assert_eq!([15, 16, 19, 20].map(|seq| told.has_read(id(seq))), [false, true, true, false]);

    let mut w = Writer::default();
    w.bytes(&Progress::default().encode()).u16(0).u16(1).u64(1).u64(20).u64(1).u64(15);
    assert_eq!(Progress::decode(&w.into_vec()), Err(Refused::Malformed));
}

#[test]
fn a_position_stays_with_its_message_on_the_wire_and_on_disk() {
    let written = crate::position::Written::from_words([1, 2, 3, 4, 5]);
    let id = MailId { incarnation: Incarnation(1), seq: Seq(2) };
    let mail = Mail { from_agent: "ada".into(), written, ..mail(id, 10) };

    let mut w = crate::codec::Writer::default();
    write_batch(&mut w, core::slice::from_ref(&mail));
    let bytes = w.into_vec();
    assert_eq!(bytes.len(), mail.wire_len());
    assert_eq!(read_batch(&mut crate::codec::Reader::new(&bytes)), Ok(vec![mail.clone()]));

    let entry = Entry::Received(id, Received { sender: SENDER, mail });
    assert_eq!(Entry::decode(&entry.encode().1), Ok(entry));
}

#[test]
fn a_link_that_ends_before_its_first_batch_is_not_dialled_again_at_once() {
    let mut outbox = Outbox::default();
    outbox.push(Time::ZERO, RECEIVER, mail(id(1), 10));
    assert_eq!(outbox.due(Time::ZERO, false, |_| Reach::Away), [(RECEIVER, None)]);

    let linked = Time::from_ms(10);
    outbox.retry_on_new_link(linked, &RECEIVER);
    assert!(outbox.due(linked, false, |_| Reach::Away).is_empty());

    let later = linked + Duration::from_secs(2);
    assert_eq!(outbox.next_timeout(), later);
    assert_eq!(outbox.due(later, false, |_| Reach::Away), [(RECEIVER, None)]);
}
