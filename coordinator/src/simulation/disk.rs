//! A coordinator's disk. Synced data survive a crash. Of later writes, a crash keeps any part, torn anywhere.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use rand::RngExt;
use redb::{BackendError, StorageBackend};

#[derive(Debug)]
enum Write {
    Bytes(u64, Vec<u8>),
    Length(u64),
}

#[derive(Debug, Default)]
struct DiskState {
    /// The data that survive a crash.
    synced: Vec<u8>,
    /// The data that a reader sees.
    now: Vec<u8>,
    unsynced: Vec<Write>,
    /// Counts how often the disk was opened. Older handles get errors.
    incarnation: u64,
    /// How many more syncs succeed before the power fails in one.
    syncs_left: Option<u32>,
    failed: bool,
}

/// The disk itself. It outlives its coordinator.
#[derive(Debug, Clone, Default)]
pub(super) struct Disk(Arc<Mutex<DiskState>>);

/// The disk as one incarnation of a coordinator has opened it.
#[derive(Debug)]
pub(super) struct Opened {
    disk: Disk,
    incarnation: u64,
}

impl Disk {
    /// Opens the disk for the next incarnation.
    pub(super) fn open(&self) -> Opened {
        let mut state = self.state();
        state.incarnation += 1;
        (state.syncs_left, state.failed) = (None, false);
        Opened { disk: self.clone(), incarnation: state.incarnation }
    }

    /// Replaces the disk by an empty one.
    pub(super) fn replace(&self) {
        let mut state = self.state();
        *state = DiskState { incarnation: state.incarnation + 1, ..DiskState::default() };
    }

    /// Crashes: the power fails and unsynced writes are torn. The incarnation that had the disk open gets errors
    /// from now on.
    pub(super) fn crash(&self, rng: &mut impl RngExt) {
        let mut state = self.state();
        let DiskState { synced, unsynced, incarnation, .. } = &mut *state;
        *incarnation += 1;
        for write in unsynced.drain(..) {
            match write {
                Write::Length(length) if rng.random_bool(0.5) => synced.resize(length as usize, 0),
                Write::Length(_) => {}
                Write::Bytes(offset, bytes) => {
                    let kept = match rng.random_range(0..4) {
                        0 => 0,
                        1 => rng.random_range(0..=bytes.len()),
                        _ => bytes.len(),
                    };
                    put(synced, offset, &bytes[..kept]);
                }
            }
        }
        state.now = state.synced.clone();
    }

    /// Schedules a power failure after this number of further syncs.
    pub(super) fn fail_after(&self, syncs: u32) {
        self.state().syncs_left = Some(syncs);
    }

    /// Whether the power failure of [`Disk::fail_after`] has occurred.
    pub(super) fn has_failed(&self) -> bool {
        self.state().failed
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap()
    }
}

fn put(image: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let (from, to) = (offset as usize, offset as usize + bytes.len());
    if image.len() < to {
        image.resize(to, 0);
    }
    image[from..to].copy_from_slice(bytes);
}

impl Opened {
    fn state(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let state = self.disk.state();
        if state.incarnation != self.incarnation || state.failed {
            return Err(io::Error::other("the simulated power is off"));
        }
        Ok(state)
    }
}

impl StorageBackend for Opened {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.state()?.now.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.state()?;
        let bytes = state.now.get(offset as usize..offset as usize + out.len());
        out.copy_from_slice(bytes.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        let mut state = self.state()?;
        state.now.resize(length as usize, 0);
        state.unsynced.push(Write::Length(length));
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut state = self.state()?;
        put(&mut state.now, offset, data);
        state.unsynced.push(Write::Bytes(offset, data.to_vec()));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.state()?;
        if state.syncs_left == Some(0) {
            state.failed = true;
            return Err(io::Error::other("the simulated power fails").into());
        }
        state.syncs_left = state.syncs_left.map(|left| left - 1);
        let DiskState { synced, unsynced, .. } = &mut *state;
        for write in unsynced.drain(..) {
            match write {
                Write::Length(length) => synced.resize(length as usize, 0),
                Write::Bytes(offset, bytes) => put(synced, offset, &bytes),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn crash_preserves_synced_data_and_tears_the_rest() {
        let mut torn = 0;
        for seed in 0..50 {
            let disk = Disk::default();
            let opened = disk.open();
            opened.write(0, &[1; 100]).unwrap();
            opened.sync_data().unwrap();
            opened.write(100, &[2; 100]).unwrap();
            disk.crash(&mut StdRng::seed_from_u64(seed));
            assert!(opened.len().is_err(), "a handle from before the crash must fail");
            let after = disk.open();
            let mut bytes = vec![0; after.len().unwrap() as usize];
            after.read(0, &mut bytes).unwrap();
            assert_eq!(bytes[..100], [1; 100]);
            torn += usize::from(bytes.len() != 200);
        }
        assert!((1..50).contains(&torn), "{torn}");
    }
}
