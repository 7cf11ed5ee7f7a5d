//! The header of every response: cluster, member, revision.

use etch_api::pb::{etcdserverpb as pb, etchpb};

/// A response with a header.
pub trait HasHeader {
    /// The header; servers always send one.
    fn header(&self) -> Option<&pb::ResponseHeader>;

    /// The store's revision when the response was made; zero without a header.
    fn revision(&self) -> i64 {
        self.header().map_or(0, |header| header.revision)
    }
}

macro_rules! has_header {
    ($($package:ident: $($name:ident)*;)*) => {
        $($(impl HasHeader for $package::$name {
            fn header(&self) -> Option<&pb::ResponseHeader> {
                self.header.as_ref()
            }
        })*)*
    };
}

has_header! {
    pb: RangeResponse PutResponse DeleteRangeResponse TxnResponse CompactionResponse WatchResponse
    LeaseGrantResponse LeaseRevokeResponse LeaseKeepAliveResponse LeaseTimeToLiveResponse LeaseLeasesResponse
    MemberAddResponse MemberRemoveResponse MemberUpdateResponse MemberListResponse MemberPromoteResponse
    AlarmResponse StatusResponse DefragmentResponse HashResponse HashKvResponse SnapshotResponse MoveLeaderResponse
    DowngradeResponse
    AuthEnableResponse AuthDisableResponse AuthStatusResponse AuthenticateResponse
    AuthUserAddResponse AuthUserGetResponse AuthUserListResponse AuthUserDeleteResponse
    AuthUserChangePasswordResponse AuthUserGrantRoleResponse AuthUserRevokeRoleResponse
    AuthRoleAddResponse AuthRoleGetResponse AuthRoleListResponse AuthRoleDeleteResponse
    AuthRoleGrantPermissionResponse AuthRoleRevokePermissionResponse;
    etchpb: UsageResponse TopResponse SurveyResponse;
}
