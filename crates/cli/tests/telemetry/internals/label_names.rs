//! Which names have a label of their own.

use std::time::Duration;

use knhk_mesh_core::time::Time;

use super::names::{Names, OTHER};

const GRACE: Duration = Duration::from_secs(300);

#[test]
fn labels_of_ended_and_inactive_names_go_to_active_ones() {
    let mut names = Names::<3>::default();
    names.update(Time::ZERO, [("gone", true), ("done", true), ("busy", true)].into_iter());

    let later = [("old", false), ("done", false), ("a", true), ("b", true), ("busy", true)];
    let mut labels_after = |time| {
        names.update(Time::ZERO + time, later.into_iter());
        later.map(|(name, _)| names.label(name))
    };
    assert_eq!(labels_after(GRACE / 2), [OTHER, "done", OTHER, OTHER, "busy"]);
    assert_eq!(labels_after(GRACE), [OTHER, OTHER, "a", "b", "busy"]);
    assert_eq!(labels_after(GRACE * 100), [OTHER, OTHER, "a", "b", "busy"]);
}
