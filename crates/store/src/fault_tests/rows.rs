//! Tests of the rows of a Raft log: a power loss at each sync, a failing disk, and damage.

use knhk_mesh_core::rng::Rng;

use super::*;
use crate::rows::{self, ROWS, RowFile, Rows};

/// Only this row is written to the database directly, as a snapshot is.
const DIRECT: u64 = 1_000;

fn open_rows(disk: &FakeDisk) -> Result<(RowFile, Rows), StoreError> {
    let path = Path::new("fake");
    let opened = Database::builder().create_with_backend(disk.clone());
    let database = opened.map_err(|error| database::refused(path, error))?;
    let found = rows::read(&database, path, &disk.log())?;
    Ok((RowFile::open(database, path, disk.log())?, found))
}

/// A database as releases wrote it, with one row and without a format number.
fn released() -> (FakeDisk, Rows) {
    let disk = FakeDisk::default();
    let database = Database::builder().create_with_backend(disk.clone()).unwrap();
    let transaction = database.begin_write().unwrap();
    transaction.open_table(ROWS).unwrap().insert(0, &b"released"[..]).unwrap();
    transaction.commit().unwrap();
    (disk, Rows::from([(0, b"released".into())]))
}

/// Runs `step`, which turns the rows `before` into those `after`. Cuts the power before each of its
/// syncs, and at its end. Returns its result, and the number of syncs.
fn with_power_losses<T>(
    (disk, rng): (&FakeDisk, &mut Rng),
    [before, after]: [&Rows; 2],
    step: impl FnOnce() -> T,
) -> (T, usize) {
    disk.with(|disk| disk.before_syncs = Some(Vec::new()));
    let result = step();
    let moments = disk.with(|disk| disk.before_syncs.take()).unwrap();
    // Of 8 sectors, so many reach the disk.
    let mut left = |disk: &FakeDisk, kept| {
        open_rows(&disk.after_power_loss(|| rng.below(8) < kept)).unwrap().1
    };
    for moment in &moments {
        for kept in [0, 4, 7, 8] {
            assert!([before, after].contains(&&left(moment, kept)), "a write is lost or split");
        }
    }
    assert!(left(disk, 0) == *after && left(disk, 4) == *after, "a write is not durable");
    (result, moments.len())
}

#[test]
fn a_power_loss_at_any_sync_loses_no_acknowledged_row_and_splits_no_write() {
    let ((mut disk, mut model), mut rng, mut syncs) = (released(), Rng::new(1), Vec::new());
    for is_killed in [false, true, false] {
        let open = || open_rows(&disk).unwrap();
        let ((mut file, found), _) = with_power_losses((&disk, &mut rng), [&model; 2], open);
        assert!(found == model, "a kill or a stop lost a write");
        for step in 0..14 {
            let (before, next) = (model.clone(), model.range(..DIRECT).count() as u64);
            // The log fills up, and one write is larger than all of it.
            let value = vec![step; if step == 12 { 20_000 } else { rng.below(2_500) as usize }];
            let first = if step % 4 == 3 { next.saturating_sub(3) } else { next };
            let insert = vec![(first, value.clone()), (first + 1, value.clone())];
            let remove = if first < next { first..DIRECT } else { 0..0 };
            if step == 5 {
                model.insert(DIRECT, value.clone());
            } else {
                model.retain(|key, _| !remove.contains(key));
                model.extend(insert.clone());
            }
            let write = || match step {
                5 => {
                    file.commit(|it| Ok(it.open_table(ROWS)?.insert(DIRECT, &*value).map(drop)?))
                }
                _ => file.write(remove, insert),
            };
            let (result, count) = with_power_losses((&disk, &mut rng), [&before, &model], write);
            result.unwrap();
            syncs.push(count);
        }
        if is_killed {
            disk = disk.after_kill();
        } else {
            with_power_losses((&disk, &mut rng), [&model; 2], || file.close().unwrap());
        }
    }
    let single = syncs.iter().filter(|count| **count == 1).count();
    assert!((25..40).contains(&single), "{syncs:?}");
}

#[test]
fn a_row_that_was_read_after_a_kill_survives_a_power_loss() {
    let (disk, _) = released();
    let (mut file, _) = open_rows(&disk).unwrap();
    file.write(0..0, vec![(1, b"first".into())]).unwrap();
    disk.with(|disk| disk.before_syncs = Some(Vec::new()));
    file.write(0..0, vec![(2, b"not synced".into())]).unwrap();
    let killed = disk.with(|disk| disk.before_syncs.take()).unwrap().remove(0);
    let (_file, found) = open_rows(&killed).unwrap();
    assert_eq!(found.len(), 3);
    assert_eq!(open_rows(&killed.after_power_loss(|| false)).unwrap().1, found);
}

#[test]
fn after_a_failed_write_all_others_are_refused_and_the_acknowledged_rows_return() {
    for healthy in 0..2 {
        let (disk, _) = released();
        let (mut file, _) = open_rows(&disk).unwrap();
        (1..3).for_each(|key| file.write(0..0, vec![(key, vec![1])]).unwrap());
        disk.fail_after(healthy);
        assert!(file.write(0..0, vec![(3, vec![1])]).is_err());
        disk.repair();
        assert!(file.write(0..0, vec![(4, vec![1])]).is_err() && file.close().is_err());
        let keys = Vec::from_iter(open_rows(&disk).unwrap().1.into_keys());
        assert!(keys == [0, 1, 2] || keys == [0, 1, 2, 3], "{keys:?}");
    }
}

#[test]
fn rows_are_written_without_a_log_if_there_is_no_room_for_it() {
    let (disk, _) = released();
    disk.with(|disk| disk.capacity = Some(8 << 20));
    let database = Database::builder().create_with_backend(disk.clone()).unwrap();
    let log = WalFile { size: 16 << 20, ..disk.log() };
    let mut file = RowFile::open(database, Path::new("fake"), log).unwrap();
    (1..3).for_each(|key| file.write(0..0, vec![(key, vec![1])]).unwrap());
    assert_eq!(open_rows(&disk.after_power_loss(|| false)).unwrap().1.len(), 3);
}

#[test]
fn only_rows_with_a_log_have_the_format_that_releases_refuse_and_damage_to_it_is_found() {
    let (disk, _) = released();
    let (mut file, _) = open_rows(&disk).unwrap();
    (1..3).for_each(|key| file.write(0..0, vec![(key, b"logged".into())]).unwrap());
    let format = || {
        let database = Database::builder().create_with_backend(disk.after_kill()).unwrap();
        database::format_of(&database).unwrap()
    };
    assert_eq!(format(), Some(2));
    let damaged = disk.after_kill();
    damaged.with(|disk| {
        let log = &mut disk.files[1].now;
        let at = log.windows(6).position(|six| six == b"logged").unwrap();
        log[at] ^= 1;
    });
    assert!(matches!(open_rows(&damaged).err(), Some(StoreError::Damaged { .. })));
    file.close().unwrap();
    assert_eq!((format(), disk.with(|disk| disk.files[1].now.len())), (Some(1), 0));
}
