//! RDS and Aurora from a snapshot, against a simulation of the provider.

mod import;
mod inherited;
mod journeys;
mod judge;
mod refusals;
