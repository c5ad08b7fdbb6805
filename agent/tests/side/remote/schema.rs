//! Remote nodes.
