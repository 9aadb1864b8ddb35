//! The file `topics.log`, with the topic messages that a node held at its last clean stop. It has
//! the format of `others.log`, and is read up to its first invalid entry. It is optional: without
//! it, subscribers are told that messages may be missing.

use std::fs::File;
use std::io;
use std::path::Path;

use bytes::Bytes;
use ring::hmac;

use super::others::{self, Messages};
use crate::dropped::Dropped;
use crate::fs::new_file;

const FILE_NAME: &str = "topics.log";

pub(super) fn save(folder: &Path, key: &hmac::Key, saved: &[Bytes]) {
    let written = new_file::replace(&folder.join(FILE_NAME), &others::encode(key, saved));
    written.or_warn("the messages on topics cannot be saved for the next start");
}

pub(super) fn open(folder: &Path, key: hmac::Key) -> Messages {
    match File::open(folder.join(FILE_NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        file => file.or_warn("the saved messages on topics cannot be read"),
    }
    .map_or_else(Messages::default, |file| Messages::of(file, u64::MAX, key))
}
