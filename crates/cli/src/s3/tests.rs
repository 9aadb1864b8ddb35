//! The format, the transfers and the retention, against a store in memory.

use std::io::{Seek, Write};
use std::sync::Arc;

use data_encoding::HEXLOWER;
use indicatif::ProgressBar;
use jiff::Timestamp;
use knhk_mesh::config_file::sections::Backup;
use object_store::ObjectStoreExt;
use object_store::aws::AmazonS3ConfigKey as Key;
use object_store::memory::InMemory;
use object_store::path::Path;
use serde_json::Value;

use super::bucket::{Bucket, Owner};
use super::encryption::{DecryptError, Decryptor, Encryptor, HEADER_LEN, Secret, encrypted_size};
use super::names::{self, Name};
use super::staging::Staged;
use super::transfer::{PART_SIZE, PendingUpload};
use super::{access, commands};
use crate::failure::{Code, Failure, Local};

fn secret(letter: u8) -> Secret {
    Secret(vec![letter; 32])
}

fn pattern(length: u64) -> Vec<u8> {
    (0..length).map(|at| (at % 251) as u8).collect()
}

fn sealed(plain: &[u8]) -> Vec<u8> {
    let encryptor = Encryptor::new((plain, plain.len() as u64), &secret(b's'), [7; 32], "name");
    encryptor.unwrap().part(usize::MAX).unwrap()
}

fn opened(object: &[u8], secret: &Secret) -> Result<Vec<u8>, DecryptError> {
    let mut decryptor = Decryptor::new(object, object.len() as u64, secret, Some("name"))?;
    let mut plain = Vec::new();
    object[HEADER_LEN..].chunks(50_000).try_for_each(|bytes| decryptor.write(bytes, &mut plain))?;
    decryptor.finish().map(|()| plain)
}

/// Another implementation has computed these from the description in docs/internals/formats.md.
#[test]
fn the_bytes_of_the_format_never_change() {
    let short = "\
        6b6e686b2d6d657368207365616c656401000000070707070707070707070707070707070707070707070707\
        0707070707070707080000000000000082a3537ff0dbce7eec35d69edc3a189ee6f17d82f353a553f9aa96cb\
        0be3ce897bf19230ff8c180fd1188659a6e42ae70d6a4b549acf449fcb8cae17879655c9ebc0c7cdc9b28d78\
        d18718560a41c0a4";
    assert_eq!(HEXLOWER.encode(&sealed(b"a backup")), short);
    let short = HEXLOWER.decode(short.as_bytes()).unwrap();
    assert_eq!(opened(&short, &secret(b's')).unwrap(), b"a backup");
    let long = ring::digest::digest(&ring::digest::SHA256, &sealed(&pattern(140_000)));
    let hash = "bf9dbc2b563f9a1aeac17ca3e3e075f84b76c30187f7149d951d65564a35a39d";
    assert_eq!(HEXLOWER.encode(long.as_ref()), hash);
}

#[test]
fn every_change_is_damage_and_a_wrong_secret_is_not() {
    let is_damaged =
        |bytes: &[u8]| matches!(opened(bytes, &secret(b's')), Err(DecryptError::Damaged(_)));
    let object = sealed(b"a backup");
    for at in 0..object.len() {
        let mut changed = object.clone();
        changed[at] ^= 1;
        assert!(is_damaged(&changed) && is_damaged(&object[..at]), "{at}");
    }
    assert!(is_damaged(&[&object[..], b"x"].concat()));
    assert!(matches!(opened(&object, &secret(b't')), Err(DecryptError::WrongSecret)));
    for length in [0, 65_535, 65_536, 65_537, 131_072] {
        let object = sealed(&pattern(length));
        assert_eq!(object.len() as u64, encrypted_size(length));
        assert_eq!(opened(&object, &secret(b's')).unwrap(), pattern(length));
    }
    let mut swapped = sealed(&pattern(131_072));
    swapped[HEADER_LEN..].rotate_left(65_552);
    assert!(is_damaged(&swapped));
}

fn bucket() -> Bucket {
    let store = Arc::new(InMemory::new());
    let (probe, client) = (store.clone(), Default::default());
    Bucket { store, probe, client, name: "b".into(), prefix: "p".into(), secret: secret(b's') }
}

fn owner(name: &str, id: &str) -> Owner {
    Owner { name: name.into(), id: id.into() }
}

fn path_of(bucket: &Bucket, owner: &Owner, second: i64, kind: &str) -> Path {
    let name = Name {
        at: Timestamp::from_second(second).unwrap(),
        node: owner.id.clone(),
        is_scheduled: kind != "manual",
        is_complete: kind != "incomplete",
    };
    bucket.folder_of(owner).join(name.to_string())
}

/// Uploads `plain`, of which `length` bytes are expected.
async fn try_put(bucket: &Bucket, path: &Path, plain: &[u8], length: u64) -> Result<u64, Failure> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(plain).unwrap();
    file.rewind().unwrap();
    bucket.upload((file, length), path, &mut PendingUpload::default(), &ProgressBar::hidden()).await
}

async fn put(bucket: &Bucket, owner: &Owner, second: i64, kind: &str) -> Path {
    let path = path_of(bucket, owner, second, kind);
    try_put(bucket, &path, &[second as u8], 1).await.unwrap();
    path
}

async fn bytes_of(bucket: &Bucket, path: &Path) -> Vec<u8> {
    bucket.store.get(path).await.unwrap().bytes().await.unwrap().to_vec()
}

/// What a restore gets. Whatever happens, it leaves no folder behind.
async fn newest(bucket: &Bucket) -> Result<(Vec<u8>, Value), Failure> {
    let root = tempfile::tempdir().unwrap();
    let mut staged = Staged::new(&root.path().join("new/folder"), "test");
    let origin = commands::download(bucket, &mut staged).await;
    let result = origin.map(|origin| (std::fs::read(staged.path()).unwrap(), origin));
    drop(staged);
    assert!(!root.path().join("new").exists());
    result
}

#[tokio::test]
async fn a_backup_of_several_parts_returns_and_one_that_breaks_off_does_not_count() {
    let (bucket, ada, plain) = (bucket(), owner("ada", "a"), pattern(PART_SIZE + 100_000));
    let length = plain.len() as u64;
    try_put(&bucket, &path_of(&bucket, &ada, 1, "manual"), &plain, length).await.unwrap();
    try_put(&bucket, &path_of(&bucket, &ada, 2, "manual"), &plain, 2 * length).await.unwrap_err();
    assert_eq!(bucket.list_own(&ada).await.unwrap().len(), 1);
    assert!(newest(&bucket).await.unwrap().0 == plain);
}

#[tokio::test]
async fn a_restore_passes_over_damage_but_not_over_another_secret_or_node() {
    let (mut bucket, ada) = (bucket(), owner("ada", "a"));
    assert!(newest(&bucket).await.unwrap_err().is(Code::NotFound));
    let first = put(&bucket, &ada, 1, "scheduled").await;
    put(&bucket, &ada, 2, "incomplete").await;
    let changed = put(&bucket, &ada, 3, "scheduled").await;
    let mut bytes = bytes_of(&bucket, &changed).await;
    bytes[HEADER_LEN] ^= 1;
    bucket.store.put(&changed, bytes.into()).await.unwrap();
    // An old backup does not pass for a new one.
    bucket.store.copy(&first, &path_of(&bucket, &ada, 4, "scheduled")).await.unwrap();
    let (plain, origin) = newest(&bucket).await.unwrap();
    assert_eq!((plain, origin["skipped"].as_array().unwrap().len()), (vec![2], 2));
    assert_eq!(origin["last_complete"], bucket.url(&first));

    bucket.secret = secret(b't');
    put(&bucket, &ada, 5, "scheduled").await;
    bucket.secret = secret(b's');
    assert!(newest(&bucket).await.unwrap_err().is(Code::Denied));

    let of_bob = put(&bucket, &owner("bob", "b"), 6, "manual").await;
    let several = newest(&bucket).await.unwrap_err();
    assert!(several.is(Code::Ambiguous) && several.help.contains(&bucket.url(&of_bob)));
    for (prefix, plain) in [("p/bob".into(), 6), (first, 1)] {
        bucket.prefix = prefix;
        assert_eq!(newest(&bucket).await.unwrap().0, [plain]);
    }
    bucket.prefix = changed;
    assert!(newest(&bucket).await.unwrap_err().is(Local::Damaged));
}

#[tokio::test]
async fn planted_objects_neither_stop_a_restore_nor_date_later_backups() {
    let (mut bucket, ada) = (bucket(), owner("ada", "a"));
    let (real, next_year) = (put(&bucket, &ada, 1, "manual").await, 365 * 86_400);
    let future = Timestamp::now().as_second() + next_year;
    bucket.secret = secret(b't');
    for node in [&ada, &owner("ada", "invented")] {
        put(&bucket, node, future, "scheduled").await;
    }
    bucket.secret = secret(b's');
    let (plain, origin) = newest(&bucket).await.unwrap();
    assert_eq!((plain, origin["skipped"].as_array().unwrap().len()), (vec![1], 2));
    assert_eq!(bucket.list_own(&ada).await.unwrap()[0].path, real);

    // With a plausible date, it may be the backup of a node whose secret has changed.
    bucket.secret = secret(b't');
    put(&bucket, &ada, 2, "scheduled").await;
    bucket.secret = secret(b's');
    let refused = newest(&bucket).await.unwrap_err();
    assert!(refused.is(Code::Denied) && refused.help.ends_with(&bucket.url(&real)));
    // A node whose clock was ahead wrote this one.
    put(&bucket, &ada, future + 1, "manual").await;
    assert_eq!(newest(&bucket).await.unwrap().0, [(future + 1) as u8]);
}

#[tokio::test]
async fn retention_deletes_only_its_own_and_keeps_the_last_complete_backup() {
    let (mut bucket, ada) = (bucket(), owner("ada", "a"));
    let mut stay = vec![
        put(&bucket, &owner("bob", "b"), 1, "scheduled").await,
        put(&bucket, &owner("ada", "former"), 1, "scheduled").await,
        put(&bucket, &ada, 1, "manual").await,
    ];
    bucket.secret = secret(b't');
    stay.push(put(&bucket, &ada, 2, "scheduled").await);
    bucket.secret = secret(b's');
    for foreign in [path_of(&bucket, &ada, 3, "scheduled"), "p/ada/notes.txt".into()] {
        bucket.store.put(&foreign, "of somebody else".into()).await.unwrap();
        stay.push(foreign);
    }
    let mut go = vec![put(&bucket, &ada, 4, "scheduled").await];
    stay.push(put(&bucket, &ada, 5, "scheduled").await);
    go.push(put(&bucket, &ada, 6, "incomplete").await);
    stay.extend([
        put(&bucket, &ada, 7, "incomplete").await,
        put(&bucket, &ada, 8, "incomplete").await,
    ]);
    // One that is cut off does not take the place of a whole one.
    let cut = put(&bucket, &ada, 9, "scheduled").await;
    let start = bytes_of(&bucket, &cut).await[..HEADER_LEN + 1].to_vec();
    bucket.store.put(&cut, start.into()).await.unwrap();
    let new_disk = Name::parse(go[1].filename().unwrap()).unwrap().at;
    assert_eq!(bucket.prune(&ada, 2, new_disk).await.unwrap(), 1);
    assert!(bucket.store.head(&go[0]).await.is_ok(), "it is of an earlier disk");
    assert_eq!(bucket.prune(&ada, 2, jiff::Timestamp::MIN).await.unwrap(), 1);
    for path in stay.iter().chain(&go) {
        assert_eq!(bucket.store.head(path).await.is_ok(), stay.contains(path), "{path}");
    }
}

#[test]
fn names_keep_their_order_when_the_clock_is_set_back() {
    let text = "21991226T105807.023Z-abc-scheduled-incomplete.backup";
    let name = Name::parse(text).unwrap();
    assert_eq!(name.to_string(), text);
    assert!(names::time_after(Some(&name)) > name.at);
    assert_eq!(Name::parse(&text.replace("scheduled", "mine")), None);
}

/// No client is built here, so nothing is contacted.
#[test]
fn a_metadata_service_is_used_only_on_request_and_credentials_are_checked() {
    let mut keys = Backup::default();
    keys.endpoint = Some("http://127.0.0.1:1".into());
    let with = |keys: &Backup, line: &str| {
        let pairs = line.split(' ').filter_map(|pair| pair.split_once('='));
        access::client(keys, pairs.map(|(name, value)| (name.into(), value.into())))
    };
    for line in [
        "",
        "AWS_ACCESS_KEY_ID= AWS_SECRET_ACCESS_KEY=",
        "AWS_ACCESS_KEY_ID=a",
        "AWS_ACCESS_KEY_ID=a\n AWS_SECRET_ACCESS_KEY=b",
        "AWS_ROLE_ARN=r",
        "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI=/a",
    ] {
        assert!(with(&keys, line).err().unwrap().is(Code::Denied), "{line}");
    }
    keys.instance_role = true;
    assert!(with(&keys, "").is_ok());

    let mut file = tempfile::NamedTempFile::new().unwrap();
    let profile = |name| format!("[{name}]\naws_access_key_id = {name}\naws_secret_access_key=k\n");
    file.write_all([profile("default"), profile("other")].concat().as_bytes()).unwrap();
    keys.credentials_file = Some(file.path().into());
    let client = with(&keys, "AWS_SESSION_TOKEN=t AWS_ENDPOINT_URL_S3=http://127.0.0.1:2").unwrap();
    let values = [Key::AccessKeyId, Key::Token, Key::Endpoint, Key::S3Endpoint];
    let values = values.map(|key| client.get_config_value(&key).unwrap_or_default());
    assert_eq!(values, ["default", "", "http://127.0.0.1:1", ""]);
    let client = with(&keys, "AWS_PROFILE=other").unwrap();
    assert_eq!(client.get_config_value(&Key::AccessKeyId).unwrap(), "other");
    assert!(with(&keys, "AWS_PROFILE=third").err().unwrap().is(Local::Key));
}
