//! The content of a normal raft entry, `etcdserverpb.InternalRaftRequest`, encoded and decoded in one pass.
//!
//! The body is a request in its [canonical](crate::canonical) encoding. Encoding builds no message, and decoding leaves
//! the body to the caller. The entry around it (term, index, type) is in [`crate::stored`].

use bytes::{BufMut, Bytes, BytesMut};
use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType};

use crate::wire;

/// The number of the `header` field.
const HEADER: u32 = 100;
/// The field number of the top-level `ID`, which old etcd releases use instead of `header.ID`.
const ID: u32 = 1;

macro_rules! kinds {
    ($($name:ident = $tag:literal, $message:ident, $field:ident;)*) => {
        /// The type of request in a raft entry. The discriminant is the request's field number in
        /// `InternalRaftRequest`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[repr(u32)]
        pub enum RequestKind {
            $(#[doc = concat!("A `", stringify!($message), "`.")] $name = $tag,)*
        }

        impl RequestKind {
            /// All request kinds, ordered by field number.
            pub const ALL: &'static [RequestKind] = &[$(RequestKind::$name,)*];

            /// The kind with this field number.
            pub const fn from_tag(tag: u32) -> Option<RequestKind> {
                match tag {
                    $($tag => Some(RequestKind::$name),)*
                    _ => None,
                }
            }

            /// Returns the request's field name in `InternalRaftRequest`, which metrics and logs
            /// use.
            pub const fn name(self) -> &'static str {
                match self {
                    $(RequestKind::$name => stringify!($field),)*
                }
            }
        }
    };
}

kinds! {
    Range = 3, RangeRequest, range;
    Put = 4, PutRequest, put;
    DeleteRange = 5, DeleteRangeRequest, delete_range;
    Txn = 6, TxnRequest, txn;
    Compaction = 7, CompactionRequest, compaction;
    LeaseGrant = 8, LeaseGrantRequest, lease_grant;
    LeaseRevoke = 9, LeaseRevokeRequest, lease_revoke;
    Alarm = 10, AlarmRequest, alarm;
    LeaseCheckpoint = 11, LeaseCheckpointRequest, lease_checkpoint;
    AuthEnable = 1000, AuthEnableRequest, auth_enable;
    AuthDisable = 1011, AuthDisableRequest, auth_disable;
    Authenticate = 1012, InternalAuthenticateRequest, authenticate;
    AuthStatus = 1013, AuthStatusRequest, auth_status;
    AuthUserAdd = 1100, AuthUserAddRequest, auth_user_add;
    AuthUserDelete = 1101, AuthUserDeleteRequest, auth_user_delete;
    AuthUserGet = 1102, AuthUserGetRequest, auth_user_get;
    AuthUserChangePassword = 1103, AuthUserChangePasswordRequest, auth_user_change_password;
    AuthUserGrantRole = 1104, AuthUserGrantRoleRequest, auth_user_grant_role;
    AuthUserRevokeRole = 1105, AuthUserRevokeRoleRequest, auth_user_revoke_role;
    AuthUserList = 1106, AuthUserListRequest, auth_user_list;
    AuthRoleList = 1107, AuthRoleListRequest, auth_role_list;
    AuthRoleAdd = 1200, AuthRoleAddRequest, auth_role_add;
    AuthRoleDelete = 1201, AuthRoleDeleteRequest, auth_role_delete;
    AuthRoleGet = 1202, AuthRoleGetRequest, auth_role_get;
    AuthRoleGrantPermission = 1203, AuthRoleGrantPermissionRequest, auth_role_grant_permission;
    AuthRoleRevokePermission = 1204, AuthRoleRevokePermissionRequest, auth_role_revoke_permission;
    ClusterVersionSet = 1300, ClusterVersionSetRequest, cluster_version_set;
    ClusterMemberAttrSet = 1301, ClusterMemberAttrSetRequest, cluster_member_attr_set;
    DowngradeInfoSet = 1302, DowngradeInfoSetRequest, downgrade_info_set;
    DowngradeVersionTest = 9900, DowngradeVersionTestRequest, downgrade_version_test;
}

impl RequestKind {
    /// Returns the request's field number in `InternalRaftRequest`.
    pub const fn tag(self) -> u32 {
        self as u32
    }
}

/// The `RequestHeader` of a raft entry: the request ID and the user who sent the request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Header<'a> {
    /// The request ID, which matches the applied entry to the call that waits for its result.
    pub id: u64,
    /// The name of the user who sent the request. Empty while authentication is disabled.
    pub username: &'a str,
    /// The auth store's revision when the user was authenticated. Zero while authentication is
    /// disabled.
    pub auth_revision: u64,
}

impl Header<'_> {
    fn body_len(&self) -> usize {
        let name = if self.username.is_empty() {
            0
        } else {
            wire::field_bytes_len(2, self.username.len())
        };
        wire::field_varint_len(1, self.id) + name + wire::field_varint_len(3, self.auth_revision)
    }

    fn encode(&self, out: &mut impl BufMut) {
        wire::field_head(HEADER, self.body_len(), out);
        wire::field_varint(1, self.id, out);
        if !self.username.is_empty() {
            wire::field_bytes(2, self.username.as_bytes(), out);
        }
        wire::field_varint(3, self.auth_revision, out);
    }
}

/// Encodes an `InternalRaftRequest` without a user, for an anonymous or internal request.
pub fn encode_entry(id: u64, kind: RequestKind, body: &[u8]) -> Bytes {
    encode_entry_from(&Header { id, ..Header::default() }, kind, body)
}

/// Encodes an `InternalRaftRequest`. `body` is the encoded request, of the type that `kind` names.
///
/// As in etcd, fields are written in the order of their numbers: the header comes after a store
/// request, and before an auth or cluster request. If `body` is encoded as etcd would encode it,
/// the result is byte for byte the same as etcd's.
pub fn encode_entry_from(header: &Header<'_>, kind: RequestKind, body: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(encoded_len(header, kind, body.len()));
    if kind.tag() < HEADER {
        wire::field_bytes(kind.tag(), body, &mut out);
        header.encode(&mut out);
    } else {
        header.encode(&mut out);
        wire::field_bytes(kind.tag(), body, &mut out);
    }
    out.freeze()
}

/// Returns the length of [`encode_entry_from`]'s result for a body of `body_len` bytes. etcd
/// compares this length with `--max-request-bytes`.
pub fn encoded_len(header: &Header<'_>, kind: RequestKind, body_len: usize) -> usize {
    wire::field_bytes_len(HEADER, header.body_len()) + wire::field_bytes_len(kind.tag(), body_len)
}

/// An `InternalRaftRequest` with a decoded header and a still encoded body. The fields share the
/// raft entry's buffer.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct InternalEntry {
    /// The request ID: `header.ID`, or the top-level `ID` of old etcd releases if `header.ID` is 0.
    pub id: u64,
    /// The name of the user who sent the request. Empty while authentication is disabled. In an
    /// entry of etcd 3.5 or 3.6, the name need not be UTF-8.
    pub username: Bytes,
    /// The auth store's revision when the user was authenticated. Zero while authentication is
    /// disabled.
    pub auth_revision: u64,
    /// The type of the request, or `None` if the entry has no known request field.
    pub kind: Option<RequestKind>,
    /// The encoded request, which has not been validated.
    pub body: Bytes,
}

/// Returns the request id in the header of a raft entry. This is cheaper than [`decode_entry`].
pub fn entry_id(data: &[u8]) -> Option<u64> {
    #[derive(prost::Message)]
    struct OnlyHeader {
        #[prost(message, optional, tag = "100")]
        header: Option<OnlyId>,
    }
    #[derive(prost::Message)]
    struct OnlyId {
        #[prost(uint64, tag = "1")]
        id: u64,
    }
    Some(<OnlyHeader as prost::Message>::decode(data).ok()?.header?.id)
}

/// Decodes the `InternalRaftRequest` in a raft entry, without copying or decoding its body.
///
/// Unknown fields are skipped. etcd writes one request in each entry. If an entry has several
/// requests, the last one is used.
pub fn decode_entry(data: &Bytes) -> Result<InternalEntry, DecodeError> {
    let mut entry = InternalEntry::default();
    let mut old_id = 0;
    let mut rest = data.clone();
    while !rest.is_empty() {
        let (tag, wire_type) = encoding::decode_key(&mut rest)?;
        match (tag, wire_type) {
            (ID, WireType::Varint) => old_id = encoding::decode_varint(&mut rest)?,
            (HEADER, WireType::LengthDelimited) => {
                decode_header(wire::take_bytes(&mut rest)?, &mut entry)?
            }
            (tag, WireType::LengthDelimited) => {
                let value = wire::take_bytes(&mut rest)?;
                if let Some(kind) = RequestKind::from_tag(tag) {
                    entry.kind = Some(kind);
                    entry.body = value;
                }
            }
            (tag, wire_type) => {
                encoding::skip_field(wire_type, tag, &mut rest, DecodeContext::default())?
            }
        }
    }
    if entry.id == 0 {
        entry.id = old_id;
    }
    Ok(entry)
}

fn decode_header(mut header: Bytes, entry: &mut InternalEntry) -> Result<(), DecodeError> {
    while !header.is_empty() {
        let (tag, wire_type) = encoding::decode_key(&mut header)?;
        match (tag, wire_type) {
            (1, WireType::Varint) => entry.id = encoding::decode_varint(&mut header)?,
            (2, WireType::LengthDelimited) => entry.username = wire::take_bytes(&mut header)?,
            (3, WireType::Varint) => entry.auth_revision = encoding::decode_varint(&mut header)?,
            (tag, wire_type) => {
                encoding::skip_field(wire_type, tag, &mut header, DecodeContext::default())?
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::pb::etcdserverpb::{InternalRaftRequest, PutRequest, RequestHeader};
    use crate::pb::membershippb::ClusterVersionSetRequest;

    fn put() -> PutRequest {
        PutRequest { key: "a".into(), value: "b".into(), lease: 7, ..Default::default() }
    }

    #[test]
    fn prost_writes_the_same_bytes() {
        let header = Header { id: 1 << 60, username: "root", auth_revision: 9 };
        let pb_header = RequestHeader {
            id: header.id,
            username: header.username.into(),
            auth_revision: header.auth_revision,
        };
        let by_prost =
            InternalRaftRequest { header: Some(pb_header), put: Some(put()), ..Default::default() };
        let ours = encode_entry_from(&header, RequestKind::Put, &put().encode_to_vec());
        assert_eq!(ours, by_prost.encode_to_vec());
        assert_eq!(ours.len(), encoded_len(&header, RequestKind::Put, put().encoded_len()));

        let version = ClusterVersionSetRequest { ver: "3.7.0".into() };
        let by_prost = InternalRaftRequest {
            header: Some(RequestHeader { id: 5, ..Default::default() }),
            cluster_version_set: Some(version.clone()),
            ..Default::default()
        };
        let ours = encode_entry(5, RequestKind::ClusterVersionSet, &version.encode_to_vec());
        assert_eq!(ours, by_prost.encode_to_vec());
    }

    #[test]
    fn every_kind_comes_back_and_prost_sees_its_field() {
        for &kind in RequestKind::ALL {
            assert_eq!(RequestKind::from_tag(kind.tag()), Some(kind));
            let data = encode_entry(3, kind, b"");
            let entry = decode_entry(&data).unwrap();
            assert_eq!((entry.id, entry.kind, &entry.body[..]), (3, Some(kind), &b""[..]));
            // prost drops unknown fields, so the round trip shows that the field number is right.
            let by_prost = InternalRaftRequest::decode(data.clone()).unwrap();
            assert_eq!(by_prost.encode_to_vec(), data, "{kind:?}");
            assert!(
                format!("{by_prost:?}").contains(&format!("{}: Some", kind.name())),
                "{kind:?}"
            );
        }
    }

    #[test]
    fn decodes_in_place() {
        let header = Header { id: 4, username: "ann", auth_revision: 2 };
        let body = put().encode_to_vec();
        let data = encode_entry_from(&header, RequestKind::Put, &body);
        let entry = decode_entry(&data).unwrap();
        assert_eq!((entry.id, &entry.username[..], entry.auth_revision), (4, &b"ann"[..], 2));
        assert_eq!(entry.body, body);
        let range = data.as_ptr_range();
        assert!(range.contains(&entry.body.as_ptr()) && range.contains(&entry.username.as_ptr()));
        assert_eq!(PutRequest::decode(entry.body).unwrap(), put());
    }

    #[test]
    fn passes_over_what_it_does_not_know() {
        let mut data = BytesMut::new();
        wire::field_varint(2, 17, &mut data);
        wire::field_bytes(5000, b"later", &mut data);
        encoding::fixed64::encode(6000, &1, &mut data);
        data.put_slice(&encode_entry(8, RequestKind::Compaction, b"\x08\x05"));
        wire::field_varint(7001, 3, &mut data);
        let entry = decode_entry(&data.freeze()).unwrap();
        assert_eq!((entry.id, entry.kind), (8, Some(RequestKind::Compaction)));

        let mut only_unknown = BytesMut::new();
        wire::field_bytes(5000, b"later", &mut only_unknown);
        assert_eq!(decode_entry(&only_unknown.freeze()).unwrap(), InternalEntry::default());
    }

    #[test]
    fn the_old_place_of_the_id_counts_if_the_new_one_is_empty() {
        let old = InternalRaftRequest { id: 6, put: Some(put()), ..Default::default() };
        assert_eq!(decode_entry(&old.encode_to_vec().into()).unwrap().id, 6);
        let both = InternalRaftRequest {
            header: Some(RequestHeader { id: 7, ..Default::default() }),
            ..old
        };
        assert_eq!(decode_entry(&both.encode_to_vec().into()).unwrap().id, 7);
    }

    #[test]
    fn broken_bytes_are_errors() {
        let data = encode_entry_from(
            &Header { id: 4, username: "ann", auth_revision: 2 },
            RequestKind::Put,
            b"\x0a\x01a",
        );
        for cut in 1..data.len() {
            // Truncation between two fields leaves a valid entry, and truncation elsewhere is an
            // error. Neither may panic.
            let _ = decode_entry(&data.slice(..cut));
        }
        assert!(decode_entry(&data.slice(..data.len() - 1)).is_err());
    }
}
