//! The files that `merge_unmerged` refuses, and its reason for each line that it leaves.

use std::fs;

use knhk_mesh::leaders::{MergeError, Merged};
use knhk_mesh::tasks::NewTask;
use knhk_mesh::{ClaimError, Mesh};
use knhk_mesh_testkit::{Folder, on_loopback};

use super::{SECOND, voter};

const CLAIM: &str = r#"{"kind":"claim","name":"deploy"}"#;

async fn merge(mesh: &Mesh, lines: &[&str]) -> Result<Merged, MergeError> {
    let folder = Folder::new();
    folder.write("unmerged.jsonl", &lines.join("\n"));
    mesh.merge_unmerged(folder.root(), None).await
}

fn reasons(merged: &Merged) -> Vec<String> {
    merged.reasons.iter().map(|(line, why)| format!("{line}: {why}")).collect()
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_missing_empty_or_a_folder_is_refused_with_its_path() {
    let (mesh, folder) = (voter().await, Folder::new());
    folder.write("empty", "\n \r\n");
    fs::create_dir(folder.path("unmerged.jsonl")).unwrap();

    for (given, read, cause) in [
        ("missing", "missing", "No such file"),
        ("empty", "empty", "it is empty"),
        ("", "unmerged.jsonl", "it is not a regular file"),
    ] {
        let refused = mesh.merge_unmerged(&folder.path(given), None).await;
        let Err(MergeError::Read { path, source, .. }) = refused else { panic!("{refused:?}") };
        assert_eq!(path, folder.path(read));
        assert!(source.to_string().contains(cause), "{source}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_invalid_line_keeps_the_whole_file_from_being_merged() {
    let mesh = voter().await;
    for (line, cause) in [
        (r#"{"kind":"value","name":"x"}"#, "it is not a task, result or claim"),
        (r#"{"kind":"task","queue":"q"}"#, "it is not a task, result or claim"),
        (r#"{"kind":"task","record":"?"}"#, "its record is damaged"),
        (r#"{"kind":"ta"#, "the file is truncated"),
    ] {
        let refused = merge(&mesh, &[CLAIM, "", line]).await;
        let Err(MergeError::Line { number, why, .. }) = refused else { panic!("{refused:?}") };
        assert!(number == 3 && why.contains(cause), "{number}: {why}");
    }
    assert!(mesh.claims("").await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn each_line_that_is_left_has_its_number_and_its_reason() {
    let mesh = voter().await;
    let _held = mesh.claim("deploy", 60 * SECOND).await.unwrap();
    mesh.queue("q").add(NewTask::new("first").id("a")).await.unwrap();

    let lines = [
        CLAIM,
        r#"{"kind":"claim","region":"mars","name":"x"}"#,
        r#"{"kind":"task","queue":"q","id":"a","state":"waiting","body":"other"}"#,
        r#"{"kind":"task","queue":"q","id":"a","state":"held","body":"other","question":"?"}"#,
        r#"{"kind":"task","queue":"q","id":"b","state":"waiting"}"#,
        r#"{"kind":"task","queue":"q","id":"c","state":"waiting","body_file":"gone"}"#,
        r#"{"kind":"task","queue":"no name","id":"d","state":"waiting","body":"x"}"#,
        r#"{"kind":"claim","name":""}"#,
    ];
    let merged = merge(&mesh, &lines).await.unwrap();
    assert_eq!((merged.merged, merged.known, merged.left), (0, 0, 8));

    let of_queue = mesh.queue("no name").counts().await.unwrap_err();
    let Err(ClaimError::Invalid(of_claim)) = mesh.claim("", SECOND).await else { panic!() };
    let expected = [
        "1: somebody holds the claim; merge it again later",
        "2: it belongs to another region; merge it there",
        "3: q a: the mesh has another task with this id, or its quota is full; add it again",
        "4: q a: the mesh has a later state of this task, or no capacity for it; the line shows \
         its checkpoint, question and replies",
        "5: q b: it has no body, or its long body is gone",
        "6: q c: it has no body, or its long body is gone",
        &format!("7: {of_queue}"),
        &format!("8: {of_claim}"),
    ];
    assert_eq!(reasons(&merged), expected);
    assert_eq!(mesh.queue("q").get("a").await.unwrap().body, "first".into());
}

#[tokio::test(start_paused = true)]
async fn all_lines_that_are_left_are_counted_and_the_first_hundred_are_named() {
    let lines = [r#"{"kind":"claim","region":"mars","name":"x"}"#; 101];
    let merged = merge(&voter().await, &lines).await.unwrap();

    assert_eq!(merged.left, 101);
    assert!(merged.reasons.iter().map(|(line, _)| *line).eq(1..=100));
}

#[tokio::test]
async fn a_line_goes_to_its_region_and_may_name_a_file_as_its_body() {
    let folder = Folder::new();
    let node = on_loopback().region("eu").data_dir(folder.root()).found();
    let mesh = node.join().await.unwrap();
    mesh.put_file("input", &b"long body"[..], None).await.unwrap();

    let lines = [
        r#"{"kind":"claim","region":"eu","name":"deploy"}"#,
        r#"{"kind":"task","queue":"q","id":"a","state":"waiting","body_file":"input"}"#,
    ];
    let merged = merge(&mesh, &lines).await.unwrap();
    assert_eq!((merged.merged, merged.left), (2, 0), "{merged:?}");

    assert_eq!(mesh.region().claims("").await.unwrap().len(), 1);
    assert!(mesh.claims("").await.unwrap().is_empty());
    let body = mesh.queue("q").get("a").await.unwrap().body;
    assert_eq!(mesh.queue("q").read(&body).await.unwrap(), b"long body");

    mesh.close().await;
    let stopped = merge(&mesh, &lines).await;
    assert!(matches!(stopped, Err(MergeError::Stopped(_))), "{stopped:?}");
}
