//! Decodes the requests in committed log entries, and the rows that they have stored.
//!
//! etcd 3.5 and 3.6 decode requests with gogo/protobuf, and write what they have accepted to the
//! log. That library accepts more than etcd 3.7 and [`crate::decode`] accept from a client:
//!
//! - A string can have any bytes. The messages in this module therefore have bytes for strings.
//! - An unknown field is kept, even with an invalid field number or with groups that do not match.
//! - Transactions can be nested as deeply as `--max-txn-ops` permits.

use bytes::Bytes;
use prost::{Message, Name};

use crate::decode::{Broken, Dialect, decode_as, decode_txn_as};
use crate::pb::authpb::{Permission, UserAddOptions};
use crate::pb::etcdserverpb::TxnRequest;

/// Decodes a message that any release of etcd may have written. If the message has strings that
/// come from a client or from a flag, `M` must be the type of this module.
pub fn decode<M: Message + Default + Name>(bytes: &Bytes) -> Result<M, Broken> {
    decode_as(bytes, Dialect::Committed)
}

/// Decodes a transaction that any release of etcd may have written.
pub fn decode_txn(bytes: &Bytes) -> Result<TxnRequest, Broken> {
    decode_txn_as(bytes, Dialect::Committed)
}

/// Reads a field's number and wire type. The number has no upper limit.
pub(crate) fn take_key(source: &[u8], at: &mut usize) -> Result<(u64, u8), Broken> {
    let key = take_varint(source, at)?;
    if key >> 3 == 0 { Err(Broken::Format) } else { Ok((key >> 3, (key & 7) as u8)) }
}

/// Reads a varint as gogo/protobuf does, which drops the bits that do not fit.
fn take_varint(source: &[u8], at: &mut usize) -> Result<u64, Broken> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *source.get(*at).ok_or(Broken::Format)?;
        *at += 1;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(Broken::Format)
}

/// Skips a field's value as gogo/protobuf does, which ignores the field numbers inside a group.
pub(crate) fn skip(source: &[u8], at: &mut usize, mut wire_type: u8) -> Result<(), Broken> {
    let mut groups = 0_usize;
    loop {
        let len = match wire_type {
            0 => take_varint(source, at).map(|_| 0)?,
            1 => 8,
            2 => take_varint(source, at)?,
            3 => {
                groups += 1;
                0
            }
            4 => {
                groups = groups.checked_sub(1).ok_or(Broken::Format)?;
                0
            }
            5 => 4,
            _ => return Err(Broken::Format),
        };
        let len = usize::try_from(len).ok().filter(|len| *len <= source.len() - *at);
        *at += len.ok_or(Broken::Format)?;
        if groups == 0 {
            return Ok(());
        }
        wire_type = (take_varint(source, at)? & 7) as u8;
    }
}

/// Declares messages that have the names and the encoding of generated messages. Their `Debug`
/// output has no fields, because some fields are passwords.
macro_rules! messages {
    ($($package:literal $name:ident { $(#[$form:meta] $field:ident: $type:ty,)* })*) => {$(
        #[doc = concat!("`", $package, ".", stringify!($name), "` with bytes for strings.")]
        #[derive(Clone, PartialEq, Message)]
        #[prost(skip_debug)]
        pub struct $name {
            $(#[doc = concat!("The field `", stringify!($field), "`.")] #[$form] pub $field: $type,)*
        }

        impl Name for $name {
            const NAME: &'static str = stringify!($name);
            const PACKAGE: &'static str = $package;
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(Self::NAME).finish_non_exhaustive()
            }
        }
    )*};
}

messages! {
    "authpb" User {
        #[prost(bytes = "vec", tag = "1")] name: Vec<u8>,
        #[prost(bytes = "vec", tag = "2")] password: Vec<u8>,
        #[prost(bytes = "vec", repeated, tag = "3")] roles: Vec<Vec<u8>>,
        #[prost(message, optional, tag = "4")] options: Option<UserAddOptions>,
    }
    "etcdserverpb" InternalAuthenticateRequest {
        #[prost(bytes = "vec", tag = "1")] name: Vec<u8>,
        #[prost(string, tag = "3")] simple_token: String,
    }
    "etcdserverpb" AuthUserAddRequest {
        #[prost(bytes = "vec", tag = "1")] name: Vec<u8>,
        #[prost(bytes = "vec", tag = "2")] password: Vec<u8>,
        #[prost(message, optional, tag = "3")] options: Option<UserAddOptions>,
        #[prost(bytes = "vec", tag = "4")] hashed_password: Vec<u8>,
    }
    "etcdserverpb" AuthUserGetRequest {
        #[prost(bytes = "vec", tag = "1")] name: Vec<u8>,
    }
    "etcdserverpb" AuthUserDeleteRequest {
        #[prost(bytes = "vec", tag = "1")] name: Vec<u8>,
    }
    "etcdserverpb" AuthUserChangePasswordRequest {
        #[prost(bytes = "vec", tag = "1")] name: Vec<u8>,
        #[prost(bytes = "vec", tag = "2")] password: Vec<u8>,
        #[prost(bytes = "vec", tag = "3")] hashed_password: Vec<u8>,
    }
    "etcdserverpb" AuthUserGrantRoleRequest {
        #[prost(bytes = "vec", tag = "1")] user: Vec<u8>,
        #[prost(bytes = "vec", tag = "2")] role: Vec<u8>,
    }
    "etcdserverpb" AuthUserRevokeRoleRequest {
        #[prost(bytes = "vec", tag = "1")] name: Vec<u8>,
        #[prost(bytes = "vec", tag = "2")] role: Vec<u8>,
    }
    "etcdserverpb" AuthRoleAddRequest {
        #[prost(bytes = "vec", tag = "1")] name: Vec<u8>,
    }
    "etcdserverpb" AuthRoleGetRequest {
        #[prost(bytes = "vec", tag = "1")] role: Vec<u8>,
    }
    "etcdserverpb" AuthRoleDeleteRequest {
        #[prost(bytes = "vec", tag = "1")] role: Vec<u8>,
    }
    "etcdserverpb" AuthRoleGrantPermissionRequest {
        #[prost(bytes = "vec", tag = "1")] name: Vec<u8>,
        #[prost(message, optional, tag = "2")] perm: Option<Permission>,
    }
    "etcdserverpb" AuthRoleRevokePermissionRequest {
        #[prost(bytes = "vec", tag = "1")] role: Vec<u8>,
        #[prost(bytes = "vec", tag = "2")] key: Vec<u8>,
        #[prost(bytes = "vec", tag = "3")] range_end: Vec<u8>,
    }
    "membershippb" ClusterMemberAttrSetRequest {
        #[prost(uint64, tag = "1")] member_id: u64,
        #[prost(message, optional, tag = "2")] member_attributes: Option<Attributes>,
    }
    "membershippb" Attributes {
        #[prost(bytes = "vec", tag = "1")] name: Vec<u8>,
        #[prost(bytes = "vec", repeated, tag = "2")] client_urls: Vec<Vec<u8>>,
    }
}

impl Attributes {
    /// Returns the member's name and client URLs as etcd stores them: Go's JSON encoder replaces
    /// each invalid byte with U+FFFD.
    pub fn to_text(&self) -> (String, Vec<String>) {
        let text = |bytes: &Vec<u8>| replace_invalid(bytes, |_| char::REPLACEMENT_CHARACTER.into());
        (text(&self.name), self.client_urls.iter().map(text).collect())
    }
}

/// Returns the name of a user or a role for a response or a log line. A byte that is not valid
/// UTF-8 is written like `\xd4`, because a client would refuse the whole response otherwise.
pub fn shown(name: &[u8]) -> String {
    replace_invalid(name, |byte| format!("\\x{byte:02x}"))
}

fn replace_invalid(bytes: &[u8], replacement: fn(u8) -> String) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().copied().map(replacement));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::etcdserverpb::{PutRequest, RequestOp, request_op::Request};
    use crate::wire;

    /// etcd 3.5 accepts each of these unknown fields, and writes it to the log.
    const UNKNOWN: [&[u8]; 5] = [
        b"\x80\x80\x80\x80\x10\x00",
        b"\xf8\x80\x80\x80\x80\x80\x80\x80\x80\x7f\x00",
        b"\x78\xff\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
        b"\x7b\x0c",
        b"\x7b\x02\x01a\x7c",
    ];

    fn field(number: u32, value: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        wire::field_bytes(number, value, &mut out);
        out
    }

    #[test]
    fn an_invalid_unknown_field_is_refused_only_from_a_client() {
        let want = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        for unknown in UNKNOWN {
            let put = Bytes::from([&field(1, b"k"), unknown, &field(2, b"v")].concat());
            assert_eq!(crate::decode::decode::<PutRequest>(&put), Err(Broken::Format));
            assert_eq!(decode(&put), Ok(want.clone()), "{unknown:x?}");
            let txn = decode_txn(&field(2, &field(2, &put)).into()).unwrap();
            let request = Some(Request::RequestPut(want.clone()));
            assert_eq!(txn.success, [RequestOp { request }]);
        }
    }

    #[test]
    fn what_no_etcd_writes_stays_broken() {
        for broken in [&b"\x0a\x05a"[..], b"\x7a\x05a", b"\x7b", b"\x7c", b"\x7e", b"\x00\x00"] {
            assert_eq!(decode::<PutRequest>(&broken.into()), Err(Broken::Format), "{broken:x?}");
        }
    }

    #[test]
    fn a_transaction_may_be_deeper_than_a_client_may_send_it() {
        let test = || {
            let txn = (0..6000).fold(Vec::new(), |inner, _| field(2, &field(4, &inner))).into();
            assert_eq!(crate::decode::decode_txn(&txn).err(), Some(Broken::Depth));
            assert_eq!(decode_txn(&txn).map(|txn| txn.success.len()), Ok(1));
        };
        let thread = std::thread::Builder::new().stack_size(32 << 20).spawn(test);
        thread.unwrap().join().unwrap();
    }

    #[test]
    fn a_name_keeps_its_bytes() {
        let get = [&field(1, b"a\xe4\xb8"), UNKNOWN[0]].concat().into();
        let name = decode::<AuthRoleGetRequest>(&get).unwrap().role;
        assert_eq!(shown(&name), r"a\xe4\xb8");
        assert_eq!(Attributes { name, client_urls: Vec::new() }.to_text().0, "a\u{fffd}\u{fffd}");
    }
}
