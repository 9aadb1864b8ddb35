//! Encrypts backups with AES-256-GCM, in chunks. docs/internals/formats.md describes the format.
//!
//! ```text
//!   head: mark (16), u32 format, salt (32), u64 length, hash of the name (32), tag (16), check (8)
//!   then: up to 64 KiB of the backup and their tag (16), as often as the length needs
//! ```
//!
//! Each object has its own key, derived from the secret and the salt, so the chunk number can be
//! the nonce. The checksum distinguishes a damaged header from a wrong secret.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::hkdf::{HKDF_SHA256, Salt};

use super::MAGIC;
use crate::failure::{Code, Failure, Local};

const FORMAT: u32 = 1;
pub(super) const HEADER_LEN: usize = 116;
const CHUNK_SIZE: u64 = 64 << 10;
const TAG_LEN: usize = 16;
/// The key is not stretched, so the secret must be too long to guess.
const MIN_SECRET_LEN: usize = 32;
const MAX_SECRET_LEN: usize = 4_096;

pub(super) struct Secret(pub(super) Vec<u8>);

impl Secret {
    /// Reads the secret from `file`, trimmed of white space. No error message contains it.
    pub(super) fn read(file: Option<&Path>) -> Result<Self, Failure> {
        let help = "make one with `(umask 077; head -c 32 /dev/urandom | base64 >FILE)`, and keep \
                    a copy elsewhere. A restore needs the secret with which the backup was made";
        let Some(file) = file else {
            let message = "a backup in object storage is encrypted, so it needs --secret-file FILE";
            return Err(Failure::new(Code::Usage, &message, help));
        };
        let failed = |why: &dyn std::fmt::Display| {
            let message = format!("{} is not a usable secret: {why}", file.display());
            Failure::new(Local::Key, &message, help)
        };
        let mut bytes = Vec::new();
        File::open(file)
            .and_then(|file| file.take(MAX_SECRET_LEN as u64 + 1).read_to_end(&mut bytes))
            .map_err(|error| failed(&error))?;
        if bytes.trim_ascii().len() < MIN_SECRET_LEN || bytes.len() > MAX_SECRET_LEN {
            return Err(failed(&"it has to have 32 to 4,096 characters"));
        }
        // `run --secret-file` takes a node's secret, so the two are easily confused.
        if bytes.starts_with(b"# knhk-mesh secret of ") {
            return Err(failed(&"it is the secret of a node"));
        }
        Ok(Secret(bytes.trim_ascii().to_vec()))
    }

    fn key(&self, salt: &[u8]) -> io::Result<LessSafeKey> {
        let material = Salt::new(HKDF_SHA256, salt).extract(&self.0);
        let info: [&[u8]; 1] = [MAGIC];
        let key = material.expand(&info, &AES_256_GCM).map_err(|_| refused())?;
        Ok(LessSafeKey::new(UnboundKey::from(key)))
    }
}

fn refused() -> io::Error {
    io::Error::other("the cipher refuses its input")
}

/// The header has the number 0, and the chunks count from 1.
fn nonce(number: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// The size of the object for a backup of `length` bytes.
pub(super) const fn encrypted_size(length: u64) -> u64 {
    length.saturating_add(HEADER_LEN as u64 + length.div_ceil(CHUNK_SIZE) * TAG_LEN as u64)
}

/// Reads a backup, and returns it encrypted, part by part.
pub(super) struct Encryptor<R> {
    source: R,
    key: LessSafeKey,
    number: u64,
    left: u64,
    ready: Vec<u8>,
}

impl<R: Read> Encryptor<R> {
    /// `salt` has to be random. `name` is the last part of the name of the object.
    pub(super) fn new(
        (source, length): (R, u64),
        secret: &Secret,
        salt: [u8; 32],
        name: &str,
    ) -> io::Result<Self> {
        let key = secret.key(&salt)?;
        let name = digest(&SHA256, name.as_bytes());
        let mut head =
            [&MAGIC[..], &FORMAT.to_le_bytes(), &salt, &length.to_le_bytes(), name.as_ref()]
                .concat();
        let tag = key.seal_in_place_separate_tag(nonce(0), Aad::from(&head), &mut []);
        head.extend(tag.map_err(|_| refused())?.as_ref());
        let check = digest(&SHA256, &head);
        head.extend(&check.as_ref()[..8]);
        Ok(Encryptor { source, key, number: 0, left: length, ready: head })
    }

    /// The next `size` bytes of the object, or fewer at its end.
    pub(super) fn part(&mut self, size: usize) -> io::Result<Vec<u8>> {
        while self.ready.len() < size && self.left > 0 {
            let (start, length) = (self.ready.len(), self.left.min(CHUNK_SIZE));
            self.ready.resize(start + length as usize, 0);
            let piece = &mut self.ready[start..];
            self.source.read_exact(piece)?;
            self.number += 1;
            self.left -= length;
            let tag = self.key.seal_in_place_separate_tag(nonce(self.number), Aad::empty(), piece);
            self.ready.extend(tag.map_err(|_| refused())?.as_ref());
        }
        let rest = self.ready.split_off(size.min(self.ready.len()));
        Ok(std::mem::replace(&mut self.ready, rest))
    }
}

/// Why an object cannot be decrypted.
#[derive(Debug)]
pub(super) enum DecryptError {
    Damaged(&'static str),
    WrongSecret,
    Newer(u32),
    /// The storage has moved the object to an archive class, such as Glacier.
    Archived,
    Io(io::Error),
}

impl DecryptError {
    pub(super) fn failure(self, object: &str) -> Failure {
        match self {
            DecryptError::Damaged(why) => {
                let message = format!("{object} is damaged: {why}");
                Failure::new(Local::Damaged, &message, "use another backup; nothing was changed")
            }
            DecryptError::WrongSecret => {
                let message = format!("{object} was encrypted with another secret");
                let help = "give --secret-file the one that its node had; nothing was changed";
                Failure::new(Code::Denied, &message, help)
            }
            DecryptError::Newer(format) => {
                let message = format!("{object} has the format {format} of a newer release");
                Failure::new(Local::Backup, &message, "restore it with that release")
            }
            DecryptError::Archived => {
                let message = format!("{object} is in an archive storage class, such as Glacier");
                let help = "have the storage restore it (`aws s3api restore-object`), and try \
                            again when that is done; nothing was changed";
                Failure::new(Local::Backup, &message, help)
            }
            DecryptError::Io(error) => {
                let message = format!("cannot copy {object} into the data folder: {error}");
                Failure::new(Local::DataDir, &message, "free space for twice its size on that disk")
            }
        }
    }
}

/// Decrypts what follows the header of an object, and writes only authenticated bytes.
pub(super) struct Decryptor {
    key: LessSafeKey,
    number: u64,
    left: u64,
    waiting: Vec<u8>,
}

impl Decryptor {
    /// Checks the `head` of an object of `size` bytes, and that it was written under `name`.
    pub(super) fn new(
        head: &[u8],
        size: u64,
        secret: &Secret,
        name: Option<&str>,
    ) -> Result<Self, DecryptError> {
        use DecryptError::Damaged;
        let head = head.get(..HEADER_LEN).ok_or(Damaged("its end is missing"))?;
        if !head.starts_with(MAGIC) {
            return Err(Damaged("it lacks the header of an encrypted backup"));
        }
        let (signed, tag, check) = (&head[..92], &head[92..108], &head[108..]);
        if digest(&SHA256, &head[..108]).as_ref()[..8] != *check {
            return Err(Damaged("its first bytes were changed"));
        }
        let number = |bytes: &[u8]| bytes.iter().rfold(0, |sum, byte| sum << 8 | u64::from(*byte));
        let (format, left) = (number(&head[16..20]) as u32, number(&head[52..60]));
        if format != FORMAT {
            return Err(DecryptError::Newer(format));
        }
        let key = secret.key(&head[20..52]).map_err(DecryptError::Io)?;
        if key.open_in_place(nonce(0), Aad::from(signed), &mut tag.to_vec()).is_err() {
            return Err(DecryptError::WrongSecret);
        }
        if name.is_some_and(|name| digest(&SHA256, name.as_bytes()).as_ref() != &head[60..92]) {
            return Err(Damaged("it was written under another name"));
        }
        match size.cmp(&encrypted_size(left)) {
            std::cmp::Ordering::Less => Err(Damaged("its end is missing")),
            std::cmp::Ordering::Greater => Err(Damaged("it has trailing bytes")),
            std::cmp::Ordering::Equal => {
                Ok(Decryptor { key, number: 0, left, waiting: Vec::new() })
            }
        }
    }

    pub(super) fn write(&mut self, bytes: &[u8], to: &mut impl Write) -> Result<(), DecryptError> {
        self.waiting.extend_from_slice(bytes);
        let mut used = 0;
        while self.left > 0
            && let end = used + self.left.min(CHUNK_SIZE) as usize + TAG_LEN
            && let Some(piece) = self.waiting.get_mut(used..end)
        {
            self.number += 1;
            let plain = self.key.open_in_place(nonce(self.number), Aad::empty(), piece);
            let plain = plain.map_err(|_| DecryptError::Damaged("its bytes were changed"))?;
            to.write_all(plain).map_err(DecryptError::Io)?;
            self.left -= plain.len() as u64;
            used = end;
        }
        self.waiting.drain(..used);
        Ok(())
    }

    pub(super) fn finish(&self) -> Result<(), DecryptError> {
        if self.left == 0 { Ok(()) } else { Err(DecryptError::Damaged("its end is missing")) }
    }
}
