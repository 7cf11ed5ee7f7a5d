//! The protobuf messages in one module per package, generated from `proto/` by
//! `cargo xtask generate`, and their descriptors. Nothing in `generated/` is written by hand.

/// All of `proto/` as an encoded `FileDescriptorSet`, for generating stubs or JSON.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/descriptors.bin");

macro_rules! package {
    ($(#[$doc:meta])* $name:ident, $file:literal) => {
        $(#[$doc])*
        #[allow(missing_docs, clippy::all, clippy::pedantic)]
        pub mod $name {
            include!(concat!("generated/", $file));
        }
    };
}

package!(
    /// Keys with their values, and events.
    mvccpb,
    "mvccpb.rs"
);
package!(
    /// Users, roles, permissions.
    authpb,
    "authpb.rs"
);
package!(
    /// Raft requests that set member attributes, the cluster version and the downgrade state.
    membershippb,
    "membershippb.rs"
);
package!(
    /// The client API, and the raft entry's content.
    etcdserverpb,
    "etcdserverpb.rs"
);
package!(
    /// The lock service.
    v3lockpb,
    "v3lockpb.rs"
);
package!(
    /// The election service.
    v3electionpb,
    "v3electionpb.rs"
);
package!(
    /// Raft's messages and its state on disk. Its constructors are in [`crate::stored`].
    raftpb,
    "raftpb.rs"
);
package!(
    /// Records of the write-ahead log. Its constructors are in [`crate::stored`].
    walpb,
    "walpb.rs"
);
package!(
    /// The envelope of a `.snap` file. Its constructor is in [`crate::stored`].
    snappb,
    "snappb.rs"
);
package!(
    /// etch's own Ledger service, which reports a member's storage use and traffic.
    etchpb,
    "etchpb.rs"
);
package!(
    /// The stored form of leases, and the lease messages between peers.
    leasepb,
    "leasepb.rs"
);

/// gRPC's own packages.
pub mod grpc {
    /// Health checking.
    pub mod health {
        package!(
            /// Version 1 of the health service.
            v1,
            "grpc.health.v1.rs"
        );
    }
}
