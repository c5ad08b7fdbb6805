//! The provider for RDS and Aurora.

fn main() {}
