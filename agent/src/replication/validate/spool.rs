//! A queue of replies in a file, so that the snapshot that they come from can end before they are compared.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use pgleap_proto::agent::HashRowsReply;
use prost::Message;

pub struct Spool {
    file: File,
    replies: VecDeque<Range<u64>>,
}

impl Spool {
    pub fn new(file: File) -> Spool {
        Spool { file, replies: VecDeque::new() }
    }

    pub fn push(&mut self, reply: &HashRowsReply) -> io::Result<()> {
        let start = self.replies.back().map_or(0, |last| last.end);
        self.replies.push_back(write_at(&self.file, &reply.encode_to_vec(), start)?);
        Ok(())
    }

    pub fn pop(&mut self) -> io::Result<Option<HashRowsReply>> {
        let Some(at) = self.replies.pop_front() else { return Ok(None) };
        let mut bytes = vec![0; (at.end - at.start) as usize];
        self.file.read_exact_at(&mut bytes, at.start)?;
        Ok(Some(HashRowsReply::decode(bytes.as_slice())?))
    }
}

/// Extends a file, to at most half of the space that is free without it. The journal needs the other half.
pub fn write_at(file: &File, bytes: &[u8], start: u64) -> io::Result<Range<u64>> {
    let end = start + bytes.len() as u64;
    let disk = nix::sys::statvfs::fstatvfs(file)?;
    if disk.blocks_available().saturating_mul(disk.fragment_size()) < end + bytes.len() as u64 {
        return Err(io::Error::other("they would take more than half of the free space"));
    }
    file.write_all_at(bytes, start).map(|()| start..end)
}
