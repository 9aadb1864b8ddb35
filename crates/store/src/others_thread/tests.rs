//! The file of the records of others, through its thread.

use super::*;
use tempfile::TempDir;

const MESH: MeshId = MeshId([2; 32]);
const LIMIT: Duration = Duration::from_secs(20);

async fn next_request(others: &mut Option<OthersThread>) -> Option<Request> {
    tokio::time::timeout(LIMIT, OthersThread::request(others)).await.expect("a request")
}

fn open(folder: &TempDir, key: u8) -> (OthersThread, Vec<Bytes>) {
    super::super::create_folder(folder.path()).unwrap();
    let opened = OthersThread::open(folder.path(), &Keypair::from_secret(&[key; 32]), MESH);
    opened.map(|(thread, [others, _])| (thread, others.collect())).unwrap()
}

fn message(number: u32) -> Bytes {
    Bytes::from(number.to_le_bytes().repeat(50))
}

fn size(folder: &TempDir) -> u64 {
    std::fs::metadata(folder.path().join(FILE_NAME)).unwrap().len()
}

#[tokio::test]
async fn kept_messages_are_in_the_file_soon_and_in_order() {
    let folder = TempDir::new().unwrap();
    let (others, found) = open(&folder, 1);
    assert!(found.is_empty());
    (0..300).for_each(|number| others.keep(&message(number)));
    // A process that is killed now leaves this copy behind.
    let copy = TempDir::new().unwrap();
    let deadline = Instant::now() + LIMIT;
    let found = loop {
        std::fs::copy(folder.path().join(FILE_NAME), copy.path().join(FILE_NAME)).unwrap();
        let (reader, found) = open(&copy, 1);
        reader.close().await;
        if found.len() >= 300 || Instant::now() >= deadline {
            break found;
        }
        tokio::time::sleep(WRITE_INTERVAL).await;
    };
    assert_eq!(found, (0..300).map(message).collect::<Vec<_>>());
    others.close().await;
}

#[tokio::test]
async fn a_cut_entry_is_normal_and_a_changed_one_is_damage() {
    let folder = TempDir::new().unwrap();
    let (others, _) = open(&folder, 1);
    others.keep(&message(1));
    others.close().await;
    let first = size(&folder) as usize;
    let (others, _) = open(&folder, 1);
    others.keep(&message(2));
    others.close().await;
    let path = folder.path().join(FILE_NAME);
    let whole = std::fs::read(&path).unwrap();
    let flipped = |at: usize| {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        bytes
    };
    let zeros = [&whole[..first], &[0; 9_000]].concat();
    let len = whole.len();
    for (bytes, key, left, damaged) in [
        (whole.clone(), 1, 2, 0),
        (whole[..len - 1].to_vec(), 1, 1, 0),
        (whole[..first + 1].to_vec(), 1, 1, 0),
        (zeros, 1, 1, 0),
        (flipped(len - 1), 1, 1, len - first),
        (flipped(first), 1, 1, len - first),
        (flipped(0), 1, 1, first),
        (whole.clone(), 9, 0, len),
    ] {
        std::fs::write(&path, &bytes).unwrap();
        // The node crashed in its first run.
        std::fs::remove_file(folder.path().join("others.size")).unwrap();
        let (others, found) = open(&folder, key);
        assert_eq!((found.len(), others.status().damaged), (left, damaged as u64));
        others.keep(&message(3));
        others.close().await;
        let (others, found) = open(&folder, key);
        assert_eq!((found.len(), others.status().damaged), (left + 1, 0));
        others.close().await;
    }
}

/// A note that the position of some author is reached.
fn position_note() -> Bytes {
    let note = Bytes::from([&[0xeb][..], &[1; 56]].concat());
    assert!(is_note(&note));
    note
}

#[tokio::test]
async fn a_damaged_file_loses_its_notes_of_positions_for_good() {
    for damaged_entry in 0..3 {
        let folder = TempDir::new().unwrap();
        let mut starts = Vec::new();
        for number in 0..3 {
            let (others, found) = open(&folder, 1);
            assert_eq!(found.len(), 2 * number as usize, "an intact file keeps its notes");
            starts.push(size(&folder) as usize);
            others.keep(&message(number));
            others.keep(&position_note());
            others.close().await;
        }

        let path = folder.path().join(FILE_NAME);
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[starts[damaged_entry]] ^= 1;
        std::fs::write(&path, bytes).unwrap();

        let mut expected = vec![message(0), message(1), message(2)];
        expected.remove(damaged_entry);
        for is_first_start in [true, false] {
            let (others, found) = open(&folder, 1);
            assert_eq!(found, expected);
            assert_eq!(others.status().damaged > 0, is_first_start);
            others.close().await;
        }
    }
}

#[tokio::test]
async fn no_note_of_a_position_follows_a_dropped_message() {
    let folder = TempDir::new().unwrap();
    let (others, _) = open(&folder, 1);
    others.keep(&vec![0; MAX_QUEUED_BYTES + 1]);
    others.keep(&position_note());
    others.keep(&message(1));
    others.close().await;
    assert_eq!(open(&folder, 1).1, [message(1)]);
}

/// Returns the bytes of a file with two entries, and the offset of the second.
async fn two_entries(folder: &TempDir) -> (Vec<u8>, usize) {
    let mut second = 0;
    for number in 0..2 {
        let (others, _) = open(folder, 1);
        second = size(folder) as usize;
        others.keep(&message(number));
        others.close().await;
    }
    (std::fs::read(folder.path().join(FILE_NAME)).unwrap(), second)
}

#[tokio::test]
async fn after_a_stop_every_cut_and_every_flipped_bit_is_damage() {
    let folder = TempDir::new().unwrap();
    let (whole, _) = two_entries(&folder).await;
    let damaged = |bytes: &[u8]| {
        std::fs::write(folder.path().join(FILE_NAME), bytes).unwrap();
        super::super::inspect_others(folder.path(), &Keypair::from_secret(&[1; 32]), MESH).unwrap()
    };
    assert_eq!(damaged(&whole), 0);
    for at in 0..whole.len() {
        assert!(damaged(&whole[..at]) > 0, "cut at {at}");
        for bit in 0..8 {
            let mut bytes = whole.clone();
            bytes[at] ^= 1 << bit;
            assert!(damaged(&bytes) > 0, "byte {at}, bit {bit}");
        }
    }
    damaged(&[]);
    for lost in [whole.len() as u64, 0] {
        let (others, _) = open(&folder, 1);
        assert_eq!(others.status().damaged, lost, "it is reported once");
        others.close().await;
    }
}

#[tokio::test]
async fn a_file_with_an_entry_of_a_newer_format_is_not_cut() {
    let folder = TempDir::new().unwrap();
    let (mut bytes, second) = two_entries(&folder).await;
    let keypair = Keypair::from_secret(&[1; 32]);
    for (format, has_our_tag) in [(2, false), (3, true)] {
        bytes[second + 32] = format;
        if has_our_tag {
            let tag = hmac::sign(&key_of(&keypair, MESH), &bytes[second + 32..]);
            bytes[second..second + 32].copy_from_slice(tag.as_ref());
        }
        std::fs::write(folder.path().join(FILE_NAME), &bytes).unwrap();
        let refused = OthersThread::open(folder.path(), &keypair, MESH).err().unwrap();
        assert!(refused.to_string().contains("newer release"), "{refused}");
        assert_eq!(std::fs::read(folder.path().join(FILE_NAME)).unwrap(), bytes);
    }
}

/// A large message of random bytes, which cannot be compressed.
fn large(number: u64) -> Bytes {
    let mut rng = knhk_mesh_core::rng::Rng::new(number);
    (0..25_000).flat_map(|_| rng.next_u64().to_le_bytes()).collect()
}

#[tokio::test]
async fn messages_that_can_be_compressed_do_not_fill_the_memory_of_the_next_start() {
    let folder = TempDir::new().unwrap();
    let (others, _) = open(&folder, 1);
    let message = Bytes::from([&large(0)[..10_000], &[0; 190_000]].concat());
    (0..MARGIN / 200_000 + 1).for_each(|_| others.keep(&message));
    let mut others = Some(others);
    assert_eq!(next_request(&mut others).await, Some(Request::First));
    assert!(size(&folder) < MARGIN / 8);
}

#[tokio::test]
async fn a_compaction_during_which_a_message_is_dropped_is_aborted() {
    let folder = TempDir::new().unwrap();
    let (others, _) = open(&folder, 1);
    (0..6).for_each(|number| others.keep(&large(number)));
    others.note_live(0, 0);
    let mut others = Some(others);
    assert_eq!(next_request(&mut others).await, Some(Request::First));
    let others = others.unwrap();
    let next = folder.path().join("others.next");
    assert!(next.exists());
    others.keep(&vec![0; MAX_QUEUED_BYTES + 1]);
    others.answer(Vec::new());
    others.close().await;
    assert!(!next.exists());
    assert_eq!(open(&folder, 1).1.len(), 6);
}

#[tokio::test]
async fn a_long_file_is_replaced_by_the_live_records_and_what_comes_meanwhile() {
    let folder = TempDir::new().unwrap();
    let (others, _) = open(&folder, 1);
    let mut others = Some(others);
    let mut number = 0;
    let first = loop {
        others.as_ref().unwrap().keep(&large(number));
        number += 1;
        let request = OthersThread::request(&mut others);
        match tokio::time::timeout(Duration::from_millis(1), request).await {
            Ok(request) => break request,
            Err(_) => assert!(number < 500, "the file grows for ever"),
        }
    };
    assert_eq!(first, Some(Request::First));
    let thread = others.as_ref().unwrap();
    thread.answer(vec![message(1), message(2)]);
    thread.keep(&message(3));
    assert_eq!(next_request(&mut others).await, Some(Request::Next));
    let thread = others.take().unwrap();
    assert!(size(&folder) > MARGIN, "the old file is there until the new one is complete");
    thread.answer(Vec::new());
    let deadline = Instant::now() + LIMIT;
    while thread.status().bytes > MARGIN {
        assert!(Instant::now() < deadline, "the file is not replaced");
        std::thread::sleep(Duration::from_millis(5));
    }
    thread.keep(&message(4));
    thread.close().await;
    let (others, mut found) = open(&folder, 1);
    found.retain(|message| message.len() == 200);
    found.sort_unstable();
    assert_eq!(found, [1, 2, 3, 4].map(message));
    assert!(size(&folder) < MARGIN / 2);
    assert_eq!(others.status().failure, None);
}
