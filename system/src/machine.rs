//! The memory and the operating system of this host.

use sysinfo::System;

use crate::error::{Result, WithContext};

/// The main memory, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Memory {
    /// All of it.
    pub total: u64,
    /// What programs can get without swapping.
    pub available: u64,
}

/// Reads the current sizes.
pub fn memory() -> Result<Memory> {
    let mut system = System::new().with_context(|| "could not read the size of the memory")?;
    system.refresh_memory();
    Ok(Memory { total: system.total_memory(), available: system.available_memory() })
}

/// The name and version of the operating system, if it tells them.
pub fn operating_system() -> Option<String> {
    System::long_os_version().ok()
}
