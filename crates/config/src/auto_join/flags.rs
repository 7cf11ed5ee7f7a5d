//! The flags for automatic membership, observers and read replicas.

use crate::table::Kind::{Choice, Switch, Text};
use crate::table::{Flag, own};
use crate::unapplied::IfUnapplied::Refuse;

pub(crate) static AUTO_JOIN: &[Flag] = &[
    own(
        "auto-join",
        Switch(|c| &mut c.auto_join.is_on),
        "Join the cluster, repair this member and leave the cluster automatically. --initial-cluster lists the members that should exist, and this member takes its name and its advertised URLs from that list. Run `etchctl cluster init` once to create the cluster.",
    ),
    own(
        "auto-join-file",
        Text(|c| &mut c.auto_join.file),
        "A file that lists the members as name=url, separated by commas or line breaks. The member reloads the file when it changes. This flag turns on --auto-join, unless you give --observer.",
    ),
    own(
        "auto-join-init",
        Switch(|c| &mut c.auto_join.founds),
        "Create a cluster whenever all listed members are empty. The cluster is restored from the archive if the archive has data, and has authentication if there is a password file. Use this flag only for members without persistent disks, because it hides a loss of all data.",
    ),
    own(
        "auto-join-password-file",
        Text(|c| &mut c.auto_join.password_file),
        "A file with the password of the user root. If authentication is on, a member needs this password to join the cluster, unless all members run etch 0.9 or newer with --certs-dir.",
    ),
    own(
        "auto-join-cert",
        Text(|c| &mut c.auto_join.cert),
        "The certificate with which this member connects to the client ports of the other members. The default is the peer certificate.",
    ),
    own("auto-join-key", Text(|c| &mut c.auto_join.key), "The private key for --auto-join-cert."),
    own(
        "auto-join-cacert",
        Text(|c| &mut c.auto_join.cacert),
        "The CAs with which to verify the client ports of the other members. The default is --peer-trusted-ca-file, or else --trusted-ca-file. With --auto-tls, the default is no verification.",
    ),
    own(
        "observer",
        Switch(|c| &mut c.auto_join.is_observer),
        "Join the cluster in --initial-cluster as a read-only member that never votes. This flag requires --initial-advertise-peer-urls.",
    ),
    own(
        "replica-of",
        Text(|c| &mut c.replica_of),
        "Run as a read replica, which serves the whole API from a copy of the data and is not a member. Give the peer URLs of members, observers or other replicas.",
    )
    .if_unapplied(Refuse),
    own(
        "replica-feed",
        Choice(&["auto", "any-peer", "off"], |c| &mut c.replica_feed),
        "Which read replicas may copy the data from this server. With the default, 'auto', a replica needs a certificate with an allowed name, or root's password. 'any-peer' accepts every certificate that the peer port accepts, also for 'cluster init' and 'cluster recover', and needs no password while authentication is off. 'off' refuses all replicas.",
    )
    .if_unapplied(Refuse),
];
