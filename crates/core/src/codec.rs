//! Little-endian encoding of integers and bytes. Each value has exactly one encoding: a field has a
//! fixed length or its length in front, and no bytes may remain at the end ([`Reader::end`]).

use crate::error::Refused;

/// Reads fields from bytes and allocates nothing. Each method that reads returns
/// [`Refused::Truncated`] if there are not enough bytes.
#[derive(Clone, Debug)]
pub struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Reads from the start of `bytes`.
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Reader(bytes)
    }

    /// The number of bytes that were not read yet.
    #[must_use]
    pub const fn remaining(&self) -> usize {
        self.0.len()
    }

    /// Reads `N` bytes.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Refused> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or(Refused::Truncated)?;
        self.0 = rest;
        Ok(*head)
    }

    /// Reads `len` bytes.
    pub fn take(&mut self, len: usize) -> Result<&'a [u8], Refused> {
        let (head, rest) = self.0.split_at_checked(len).ok_or(Refused::Truncated)?;
        self.0 = rest;
        Ok(head)
    }

    /// Reads one byte.
    pub fn u8(&mut self) -> Result<u8, Refused> {
        Ok(self.array::<1>()?[0])
    }

    /// Reads two bytes.
    pub fn u16(&mut self) -> Result<u16, Refused> {
        Ok(u16::from_le_bytes(self.array()?))
    }

    /// Reads four bytes.
    pub fn u32(&mut self) -> Result<u32, Refused> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    /// Reads eight bytes.
    pub fn u64(&mut self) -> Result<u64, Refused> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads eight bytes as a signed integer.
    pub fn i64(&mut self) -> Result<i64, Refused> {
        Ok(i64::from_le_bytes(self.array()?))
    }

    /// Reads a finite `f64`.
    pub(crate) fn f64(&mut self) -> Result<f64, Refused> {
        Some(f64::from_bits(self.u64()?)).filter(|x| x.is_finite()).ok_or(Refused::Malformed)
    }

    /// Reads a UTF-8 string with a one-byte length prefix.
    pub fn text(&mut self) -> Result<&'a str, Refused> {
        let len = usize::from(self.u8()?);
        core::str::from_utf8(self.take(len)?).map_err(|_| Refused::Malformed)
    }

    /// Reads the number of items that follow, so that the caller can allocate memory for them. Each
    /// item has at least `item_len` bytes.
    ///
    /// # Errors
    /// Returns [`Refused::Oversize`] if the number exceeds `max`, or [`Refused::Truncated`] if the
    /// remaining bytes cannot hold the items.
    pub fn count(&mut self, max: usize, item_len: usize) -> Result<usize, Refused> {
        let count = usize::from(self.u16()?);
        if count > max {
            return Err(Refused::Oversize);
        }
        if count * item_len > self.remaining() {
            return Err(Refused::Truncated);
        }
        Ok(count)
    }

    /// Reads all remaining bytes.
    pub fn rest(&mut self) -> &'a [u8] {
        core::mem::take(&mut self.0)
    }

    /// Checks that no bytes remain.
    ///
    /// # Errors
    /// Returns [`Refused::Truncated`] if bytes remain.
    pub const fn end(&self) -> Result<(), Refused> {
        if self.0.is_empty() { Ok(()) } else { Err(Refused::Truncated) }
    }
}

/// Appends fields to a buffer.
#[derive(Debug, Default)]
pub struct Writer(Vec<u8>);

impl Writer {
    /// An empty buffer with the given capacity.
    #[must_use]
    pub fn with_capacity(capacity: usize) -> Self {
        Writer(Vec::with_capacity(capacity))
    }

    /// Appends bytes.
    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }

    /// Appends one byte.
    pub fn u8(&mut self, value: u8) -> &mut Self {
        self.bytes(&[value])
    }

    /// Appends two bytes.
    pub fn u16(&mut self, value: u16) -> &mut Self {
        self.bytes(&value.to_le_bytes())
    }

    /// Appends four bytes.
    pub fn u32(&mut self, value: u32) -> &mut Self {
        self.bytes(&value.to_le_bytes())
    }

    /// Appends eight bytes.
    pub fn u64(&mut self, value: u64) -> &mut Self {
        self.bytes(&value.to_le_bytes())
    }

    /// Appends eight bytes of a signed integer.
    pub fn i64(&mut self, value: i64) -> &mut Self {
        self.bytes(&value.to_le_bytes())
    }

    /// Appends an `f64`.
    pub(crate) fn f64(&mut self, value: f64) -> &mut Self {
        self.u64(value.to_bits())
    }

    /// Appends a string of at most 255 bytes, with a one-byte length prefix.
    pub fn text(&mut self, text: &str) -> &mut Self {
        self.u8(text.len() as u8).bytes(text.as_bytes())
    }

    /// The length of the buffer.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the buffer is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the buffer.
    #[must_use]
    pub fn into_vec(self) -> Vec<u8> {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_read_as_they_were_written() {
        let mut w = Writer::default();
        w.u8(1).u16(2).u32(3).u64(4).i64(-5).bytes(b"xy");
        let bytes = w.into_vec();
        let mut r = Reader::new(&bytes);
        assert_eq!(
            (r.u8(), r.u16(), r.u32(), r.u64(), r.i64()),
            (Ok(1), Ok(2), Ok(3), Ok(4), Ok(-5))
        );
        assert_eq!(r.end(), Err(Refused::Truncated));
        assert_eq!(r.take(3), Err(Refused::Truncated));
        assert_eq!(r.take(2), Ok(&b"xy"[..]));
        assert_eq!(r.end(), Ok(()));
        assert_eq!(r.u8(), Err(Refused::Truncated));
    }

    #[test]
    fn an_impossible_count_is_refused() {
        let bytes = 60_000u16.to_le_bytes();
        assert_eq!(Reader::new(&bytes).count(100, 1), Err(Refused::Oversize));
        assert_eq!(Reader::new(&bytes).count(65_535, 1), Err(Refused::Truncated));
        assert_eq!(Reader::new(&[2, 0, 7, 7]).count(2, 1), Ok(2));
    }
}
