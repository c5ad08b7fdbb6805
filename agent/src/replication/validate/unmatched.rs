//! Subtracts the row hashes of two scans from each other, by an external merge sort. Rows that both scans have read at
//! about the same time cancel out in memory, and never reach the disk.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// A row that the two scans have not seen equally often.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unmatched {
    pub hash: i64,
    /// How many more the publisher has. Negative if the subscriber has more.
    pub surplus: i64,
    /// Where one of them was on the cluster that has more.
    pub tid: u64,
}

/// The position in the file of the result of one call of [`encode_run`].
pub type Run = Range<u64>;

impl Unmatched {
    fn add(&mut self, other: &Unmatched) {
        self.surplus += other.surplus;
        if self.surplus.signum() == other.surplus.signum() {
            self.tid = other.tid;
        }
    }
}

/// PURE: those of the rows that do not cancel out, sorted.
pub fn encode_run(mut rows: Vec<Unmatched>) -> Vec<u8> {
    rows.sort_unstable_by_key(|row| row.hash);
    let mut bytes = Vec::new();
    for same in rows.chunk_by(|a, b| a.hash == b.hash) {
        let mut sum = same[0];
        same[1..].iter().for_each(|row| sum.add(row));
        if sum.surplus != 0 {
            bytes.extend(
                [sum.hash.to_be_bytes(), sum.surplus.to_be_bytes(), sum.tid.to_be_bytes()].as_flattened(),
            );
        }
    }
    bytes
}

struct RunReader<'a> {
    file: &'a File,
    left: Run,
}

impl Read for RunReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = (self.left.end - self.left.start).min(buffer.len() as u64);
        self.file.read_exact_at(&mut buffer[..length as usize], self.left.start)?;
        self.left.start += length;
        Ok(length as usize)
    }
}

/// Reads the sum of several runs in the order of the hashes.
pub struct Merge<'a> {
    runs: Vec<BufReader<RunReader<'a>>>,
    /// The first row of each run, with the run's index.
    heads: BinaryHeap<Reverse<(Unmatched, usize)>>,
}

impl<'a> Merge<'a> {
    pub fn new(file: &'a File, runs: &[Run]) -> io::Result<Merge<'a>> {
        let readers = runs.iter().map(|run| BufReader::new(RunReader { file, left: run.clone() }));
        let mut merge = Merge { runs: readers.collect(), heads: BinaryHeap::new() };
        (0..runs.len()).try_for_each(|run| merge.refill(run))?;
        Ok(merge)
    }

    fn refill(&mut self, run: usize) -> io::Result<()> {
        let reader = &mut self.runs[run];
        if reader.buffer().is_empty() && reader.get_ref().left.is_empty() {
            return Ok(());
        }
        let mut fields = [[0; 8]; 3];
        reader.read_exact(fields.as_flattened_mut())?;
        let [hash, surplus, tid] = fields.map(i64::from_be_bytes);
        self.heads.push(Reverse((Unmatched { hash, surplus, tid: tid.cast_unsigned() }, run)));
        Ok(())
    }

    /// The next row that does not cancel out, unless its hash is above `limit`.
    pub fn next_upto(&mut self, limit: i64) -> io::Result<Option<Unmatched>> {
        let mut sum: Option<Unmatched> = None;
        while let Some(&Reverse((row, run))) = self.heads.peek()
            && row.hash <= sum.map_or(limit, |sum| sum.hash)
        {
            self.heads.pop();
            self.refill(run)?;
            sum.get_or_insert(Unmatched { surplus: 0, ..row }).add(&row);
            sum = sum.filter(|sum| sum.surplus != 0);
        }
        Ok(sum)
    }

    /// Whether this hash is unmatched. The hashes of successive calls must ascend.
    pub fn contains(&mut self, hash: i64) -> io::Result<bool> {
        while let Some(row) = self.next_upto(hash)? {
            if row.hash == hash {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::{Seek, Write};

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn merge_equals_the_difference_of_multisets(parts in vec(vec((-9..9i64, any::<bool>()), 0..30), 0..6)) {
            let mut file = tempfile::tempfile().unwrap();
            let mut runs = Vec::new();
            let mut expected = BTreeMap::new();
            for part in parts {
                let row = |(hash, is_publisher): (i64, bool)| {
                    Unmatched { hash, surplus: if is_publisher { 1 } else { -1 }, tid: is_publisher.into() }
                };
                let rows = Vec::from_iter(part.into_iter().map(row));
                rows.iter().for_each(|row| *expected.entry(row.hash).or_insert(0) += row.surplus);
                let start = file.stream_position().unwrap();
                file.write_all(&encode_run(rows)).unwrap();
                runs.push(start..file.stream_position().unwrap());
            }
            expected.retain(|_, surplus| *surplus != 0);
            let mut merge = Merge::new(&file, &runs).unwrap();
            for (&hash, &surplus) in &expected {
                let row = Unmatched { hash, surplus, tid: (surplus > 0).into() };
                prop_assert_eq!(merge.next_upto(i64::MAX).unwrap(), Some(row));
            }
            prop_assert_eq!(merge.next_upto(i64::MAX).unwrap(), None);
            let mut merge = Merge::new(&file, &runs).unwrap();
            for hash in (-9..9).step_by(2) {
                prop_assert_eq!(merge.contains(hash).unwrap(), expected.contains_key(&hash));
            }
        }
    }
}
