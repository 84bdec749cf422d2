//! Reads a spool file in pieces, so that only a few megabytes, or one larger request, are in memory at a time.
//!
//! The records of one request are recognized by their common acceptance time, which the files of older versions have
//! too.

use std::io;

use super::record::{Found, Record};

/// The size of each further read that looks for the end of a request.
const READ_ON_BYTES: usize = 64 << 10;

/// Consecutive records that were read from a spool file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Piece {
    /// The byte offset at which the read started.
    pub from: u64,
    /// The byte offset at which the next piece starts.
    pub next: u64,
    /// Empty if the end of the file was reached.
    pub records: Vec<Record>,
    /// Whether invalid bytes were skipped before the first record or before the end of the file.
    pub has_gap: bool,
}

/// Like [`piece`], but reads on to the end of the last request, whose messages must be stored in one transaction.
pub fn whole_requests(
    read: &dyn Fn(u64, usize) -> io::Result<Vec<u8>>,
    from: u64,
    end: u64,
    bytes: usize,
) -> io::Result<Piece> {
    let mut whole = piece(read, from, end, bytes)?;
    while let Some(last) = whole.records.last().filter(|_| whole.next < end) {
        let rest = piece_while(read, whole.next, end, bytes.min(READ_ON_BYTES), &|next| last.is_pushed_with(next))?;
        if rest.has_gap || rest.records.is_empty() {
            break;
        }
        whole.next = rest.next;
        whole.records.extend(rest.records);
    }
    Ok(whole)
}

/// Reads about `bytes` bytes of records, starting at or after `from` in a file of length `end`. `read` takes an offset
/// and a length, and returns that range of the file.
fn piece(read: &dyn Fn(u64, usize) -> io::Result<Vec<u8>>, from: u64, end: u64, bytes: usize) -> io::Result<Piece> {
    piece_while(read, from, end, bytes, &|_| true)
}

/// Reads a piece that ends before the first record that is not `wanted`.
fn piece_while(
    read: &dyn Fn(u64, usize) -> io::Result<Vec<u8>>,
    from: u64,
    end: u64,
    bytes: usize,
    wanted: &dyn Fn(&Record) -> bool,
) -> io::Result<Piece> {
    let mut start = from;
    while start < end {
        let left = usize::try_from(end - start).unwrap_or(usize::MAX);
        let mut some = read(start, left.min(bytes))?;
        while let Found::Longer(length) = Record::find(&some)
            && some.len() < length
            && length <= left
        {
            let longer = read(start, length)?;
            if longer.len() <= some.len() {
                break; // The file was truncated externally.
            }
            some = longer;
        }
        let (mut records, mut at) = (Vec::new(), 0);
        while let Found::Record(record, length) = Record::find(some.get(at..).unwrap_or_default()) {
            if !wanted(&record) {
                return Ok(Piece { from, next: start + at as u64, records, has_gap: start > from });
            }
            records.push(record);
            at += length;
        }
        if !records.is_empty() {
            return Ok(Piece { from, next: start + at as u64, records, has_gap: start > from });
        }
        if some.is_empty() {
            break;
        }
        start += Record::next_start(&some) as u64;
    }
    Ok(Piece { from, next: end, records: Vec::new(), has_gap: from < end })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::spool::record::tests::record;

    /// Returns all records in `bytes`, and whether any invalid bytes were skipped.
    fn read_all(bytes: &[u8], piece_bytes: usize) -> (Vec<Record>, bool) {
        let read = |from: u64, length: usize| Ok(bytes.iter().skip(from as usize).take(length).copied().collect());
        let (mut all, mut is_damaged, mut at) = (Vec::new(), false, 0);
        while at < bytes.len() as u64 {
            let piece = piece(&read, at, bytes.len() as u64, piece_bytes).unwrap();
            assert!(piece.next > at);
            is_damaged |= piece.has_gap && !piece.records.is_empty();
            at = piece.next;
            all.extend(piece.records);
        }
        (all, is_damaged)
    }

    /// After a crash or disk corruption, exactly the intact records are read, in order (invariant I8).
    #[test]
    fn a_corrupt_record_does_not_affect_its_neighbours() {
        let all = [record(0, b"1"), record(1, b"\"a\\nb\""), record(2, b"{\"n\":1,\"text\":\"{\\\"n\\\":\"}")];
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        for record in &all {
            record.encode(&mut bytes).unwrap();
            ends.push(bytes.len());
        }
        for piece_bytes in [1, 20, 200, 4096] {
            assert_eq!(read_all(&bytes, piece_bytes), (all.to_vec(), false), "{piece_bytes}");
        }
        for cut in 0..bytes.len() {
            let whole = ends.iter().filter(|end| **end <= cut).count();
            assert_eq!(read_all(&bytes[..cut], 200), (all[..whole].to_vec(), false), "{cut}");
        }
        for flip in 0..bytes.len() {
            let mut spoiled = bytes.clone();
            spoiled[flip] ^= 1;
            let mut whole = all.to_vec();
            let lost = ends.iter().filter(|end| **end <= flip).count();
            whole.remove(lost);
            assert_eq!(read_all(&spoiled, 200), (whole, lost < 2), "{flip}");
        }
    }

    #[test]
    fn an_error_of_the_disk_is_no_end_of_the_file() {
        let broken = |_, _| Err(io::Error::from_raw_os_error(5));
        assert_eq!(piece(&broken, 0, 100, 10).unwrap_err().raw_os_error(), Some(5));
    }
}
