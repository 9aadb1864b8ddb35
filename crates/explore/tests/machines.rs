//! The simulated machines themselves. If std stops calling a replaced function, these fail.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use knhk_mesh_machine::{DiskFault, Machine};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

fn machine() -> Machine {
    fs::create_dir("disk").unwrap();
    Machine::new(Path::new("disk"))
}

async fn run<T: Send + 'static>(machine: Machine, work: fn() -> T) -> T {
    let (sender, result) = tokio::sync::oneshot::channel();
    machine.spawn(move || drop(sender.send(work()))).unwrap();
    result.await.unwrap()
}

simulated!(a_power_cut_keeps_synced_bytes_and_drops_or_tears_the_others, 1, unsynced_bytes);
async fn unsynced_bytes() {
    let machine = machine();
    let mut outcomes = BTreeSet::new();
    for _ in 0..100 {
        let write = || {
            let mut file = File::create("disk/file").unwrap();
            file.write_all(&[1; 3 * 512]).unwrap();
            file.sync_data().unwrap();
            file.write_all_at(&[2; 2 * 512], 512).unwrap();
        };
        run(machine, write).await;
        let torn = machine.cut_power().unwrap();

        let bytes = fs::read("disk/file").unwrap();
        assert_eq!(torn, u64::from(bytes[512] != bytes[1_024]));
        outcomes.insert([bytes[0], bytes[512], bytes[1_024]]);
    }
    assert_eq!(outcomes, [[1, 1, 1], [1, 1, 2], [1, 2, 1], [1, 2, 2]].into());
}

simulated!(a_skip_moves_all_clocks_but_the_monotonic_one_of_a_sleeping_machine, 1, skips);
async fn skips() {
    let machine = machine();
    let read = async || run(machine, || (Instant::now(), SystemTime::now())).await;
    let whole_seconds = |from: (Instant, SystemTime), to: (Instant, SystemTime)| {
        ((to.0 - from.0).as_secs(), to.1.duration_since(from.1).unwrap().as_secs())
    };

    let start = read().await;
    knhk_mesh_machine::skip(1_000 * SECOND);
    let awake = read().await;
    assert_eq!(whole_seconds(start, awake), (1_000, 1_000));

    machine.sleep();
    knhk_mesh_machine::skip(1_000 * SECOND);
    sleep(5 * SECOND).await;
    machine.wake();
    assert_eq!(whole_seconds(awake, read().await), (0, 1_005));
}

simulated!(a_rename_is_durable_only_after_the_sync_of_its_folder, 1, unsynced_names);
async fn unsynced_names() {
    fn replace(text: &str) {
        fs::write("disk/next", text).unwrap();
        File::open("disk/next").unwrap().sync_all().unwrap();
        fs::rename("disk/next", "disk/file").unwrap();
    }

    let machine = machine();
    let mut outcomes = BTreeSet::new();
    for _ in 0..30 {
        let write = || {
            replace("first");
            replace("synced");
            File::open("disk").unwrap().sync_all().unwrap();
            replace("unsynced");
        };
        run(machine, write).await;
        machine.cut_power().unwrap();
        outcomes.insert(fs::read_to_string("disk/file").unwrap());
    }
    assert_eq!(Vec::from_iter(outcomes), ["synced", "unsynced"]);
}

simulated!(a_kill_between_two_writes_keeps_the_first_and_frees_the_lock, 1, kill);
async fn kill() {
    let machine = machine();
    machine.halt_after(2);
    let write = || {
        let mut file = File::create("disk/file").unwrap();
        file.lock().unwrap();
        file.write_all(b"one").unwrap();
        file.write_all(b"two").unwrap();
    };
    machine.spawn(write).unwrap();
    sleep(SECOND).await;
    assert!(machine.is_halted() && File::open("disk/file").unwrap().try_lock().is_err());

    machine.kill();
    sleep(SECOND).await;
    assert_eq!(fs::read("disk/file").unwrap(), b"one");
    File::open("disk/file").unwrap().try_lock().unwrap();
}

simulated!(a_machine_has_its_own_clock_and_its_own_disk_faults, 1, clock_and_disk);
async fn clock_and_disk() {
    let machine = machine();
    machine.set_clock_offset(-60_000);
    assert_eq!(run(machine, SystemTime::now).await.elapsed().unwrap().as_secs(), 60);

    machine.set_sync_time(1_000 * SECOND);
    let began = Instant::now();
    run(machine, || File::create("disk/file").unwrap().sync_all().unwrap()).await;
    assert!(began.elapsed() >= 500 * SECOND);

    machine.set_disk_fault(Some(DiskFault::Full));
    let written = run(machine, || fs::write("disk/file", "more")).await;
    assert_eq!(written.unwrap_err().kind(), ErrorKind::StorageFull);
}

simulated!(a_machine_tells_which_writes_are_synced, 1, synced_writes);
async fn synced_writes() {
    let machine = machine();
    let write = || {
        let mut file = File::create("disk/file").unwrap();
        file.write_all(b"synced").unwrap();
        file.sync_data().unwrap();
        file.write_all(b"cached").unwrap();
    };
    run(machine, write).await;
    let synced = Vec::from_iter(machine.take_synced().into_iter().map(|write| write.bytes));
    assert_eq!(synced, [b"synced"]);
    assert!(machine.unsynced_since(Path::new("disk/file")).is_some());

    run(machine, || File::open("disk/file").unwrap().sync_all().unwrap()).await;
    assert_eq!(machine.take_synced()[0].bytes, b"cached");
    assert_eq!(machine.unsynced_since(Path::new("disk/file")), None);
}
