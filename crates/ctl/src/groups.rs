//! The groups under which the help text lists the commands.

use etch_cli::Group;

/// Commands on keys.
pub const KV: Group = Group("Key-value commands");
/// Commands on the cluster.
pub const CLUSTER: Group = Group("Cluster maintenance commands");
/// Locks and elections.
pub const CONCURRENCY: Group = Group("Concurrency commands");
/// Users and roles.
pub const AUTHENTICATION: Group = Group("Authentication commands");
/// Commands that belong to no other group.
pub const UTILITY: Group = Group("Utility commands");
