static AUTHPB__PERMISSION__TYPE: Names = Names { values: &[("READ", 0), ("WRITE", 1), ("READWRITE", 2)] };
static COREDPB__LIMIT__KIND: Names = Names { values: &[("REQUESTS", 0), ("WRITE_BYTES", 1), ("WATCHERS", 2), ("LEASES", 3), ("BYTES", 4), ("KEYS", 5)] };
static COREDPB__ROSTERENTRY__STATE: Names = Names { values: &[("ABSENT", 0), ("JOINING", 1), ("VOTER", 2), ("LEARNER", 3), ("LEAVING", 4)] };
static COREDPB__STANDBYREPORT__STATE: Names = Names { values: &[("UNKNOWN", 0), ("SEEDING", 1), ("REPLICATING", 2), ("STALLED", 3), ("DIVERGED", 4), ("TAKING_OVER", 5), ("SERVING", 6)] };
static ETCDSERVERPB__ALARMREQUEST__ALARMACTION: Names = Names { values: &[("GET", 0), ("ACTIVATE", 1), ("DEACTIVATE", 2)] };
static ETCDSERVERPB__ALARMTYPE: Names = Names { values: &[("NONE", 0), ("NOSPACE", 1), ("CORRUPT", 2), ("FENCED", 1000)] };
static ETCDSERVERPB__COMPARE__COMPARERESULT: Names = Names { values: &[("EQUAL", 0), ("GREATER", 1), ("LESS", 2), ("NOT_EQUAL", 3)] };
static ETCDSERVERPB__COMPARE__COMPARETARGET: Names = Names { values: &[("VERSION", 0), ("CREATE", 1), ("MOD", 2), ("VALUE", 3), ("LEASE", 4)] };
static ETCDSERVERPB__DOWNGRADEREQUEST__DOWNGRADEACTION: Names = Names { values: &[("VALIDATE", 0), ("ENABLE", 1), ("CANCEL", 2)] };
static ETCDSERVERPB__RANGEREQUEST__SORTORDER: Names = Names { values: &[("NONE", 0), ("ASCEND", 1), ("DESCEND", 2)] };
static ETCDSERVERPB__RANGEREQUEST__SORTTARGET: Names = Names { values: &[("KEY", 0), ("VERSION", 1), ("CREATE", 2), ("MOD", 3), ("VALUE", 4)] };
static ETCDSERVERPB__WATCHCREATEREQUEST__FILTERTYPE: Names = Names { values: &[("NOPUT", 0), ("NODELETE", 1)] };
static MVCCPB__EVENT__EVENTTYPE: Names = Names { values: &[("PUT", 0), ("DELETE", 1)] };
static AUTHPB__PERMISSION: Shape = Shape { name: "authpb.Permission", oneofs: &[], fields: &[
Field { name: "permType", json_name: "permType", number: 1, repeated: false, oneof: None, kind: Kind::Enum(&AUTHPB__PERMISSION__TYPE) },
Field { name: "key", json_name: "key", number: 2, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "range_end", json_name: "rangeEnd", number: 3, repeated: false, oneof: None, kind: Kind::Bytes },
] };
static AUTHPB__ROLE: Shape = Shape { name: "authpb.Role", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "keyPermission", json_name: "keyPermission", number: 2, repeated: true, oneof: None, kind: Kind::Message(&AUTHPB__PERMISSION) },
] };
static AUTHPB__USER: Shape = Shape { name: "authpb.User", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "password", json_name: "password", number: 2, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "roles", json_name: "roles", number: 3, repeated: true, oneof: None, kind: Kind::String },
Field { name: "options", json_name: "options", number: 4, repeated: false, oneof: None, kind: Kind::Message(&AUTHPB__USERADDOPTIONS) },
] };
static AUTHPB__USERADDOPTIONS: Shape = Shape { name: "authpb.UserAddOptions", oneofs: &[], fields: &[
Field { name: "no_password", json_name: "noPassword", number: 1, repeated: false, oneof: None, kind: Kind::Bool },
] };
static COREDPB__GIVEUPARCHIVEREQUEST: Shape = Shape { name: "coredpb.GiveUpArchiveRequest", oneofs: &[], fields: &[
] };
static COREDPB__GIVEUPARCHIVERESPONSE: Shape = Shape { name: "coredpb.GiveUpArchiveResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static COREDPB__LIMIT: Shape = Shape { name: "coredpb.Limit", oneofs: &[], fields: &[
Field { name: "kind", json_name: "kind", number: 1, repeated: false, oneof: None, kind: Kind::Enum(&COREDPB__LIMIT__KIND) },
Field { name: "subject", json_name: "subject", number: 2, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "max", json_name: "max", number: 3, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "used", json_name: "used", number: 4, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "rejected", json_name: "rejected", number: 5, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static COREDPB__LIMITLISTREQUEST: Shape = Shape { name: "coredpb.LimitListRequest", oneofs: &[], fields: &[
] };
static COREDPB__LIMITLISTRESPONSE: Shape = Shape { name: "coredpb.LimitListResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "limits", json_name: "limits", number: 2, repeated: true, oneof: None, kind: Kind::Message(&COREDPB__LIMIT) },
] };
static COREDPB__LIMITSETREQUEST: Shape = Shape { name: "coredpb.LimitSetRequest", oneofs: &[], fields: &[
Field { name: "limits", json_name: "limits", number: 1, repeated: true, oneof: None, kind: Kind::Message(&COREDPB__LIMIT) },
] };
static COREDPB__LIMITSETRESPONSE: Shape = Shape { name: "coredpb.LimitSetResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static COREDPB__MEMBERREPLACEREQUEST: Shape = Shape { name: "coredpb.MemberReplaceRequest", oneofs: &[], fields: &[
Field { name: "member_id", json_name: "memberId", number: 1, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "peer_urls", json_name: "peerUrls", number: 2, repeated: true, oneof: None, kind: Kind::String },
] };
static COREDPB__MEMBERREPLACERESPONSE: Shape = Shape { name: "coredpb.MemberReplaceResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "members", json_name: "members", number: 2, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__MEMBER) },
] };
static COREDPB__PROXIEDWRITES: Shape = Shape { name: "coredpb.ProxiedWrites", oneofs: &["coredpb.ProxiedWrites._until"], fields: &[
Field { name: "after", json_name: "after", number: 1, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "until", json_name: "until", number: 2, repeated: false, oneof: Some(0), kind: Kind::Int64 },
Field { name: "window_ms", json_name: "windowMs", number: 3, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "blocks", json_name: "blocks", number: 4, repeated: true, oneof: None, kind: Kind::Message(&COREDPB__PROXIEDWRITES__BLOCK) },
Field { name: "locks", json_name: "locks", number: 5, repeated: true, oneof: None, kind: Kind::Uint32 },
] };
static COREDPB__PROXIEDWRITES__BLOCK: Shape = Shape { name: "coredpb.ProxiedWrites.Block", oneofs: &[], fields: &[
Field { name: "first", json_name: "first", number: 1, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "bits", json_name: "bits", number: 2, repeated: false, oneof: None, kind: Kind::Uint64 },
] };
static COREDPB__REPORTBACKUPREQUEST: Shape = Shape { name: "coredpb.ReportBackupRequest", oneofs: &[], fields: &[
Field { name: "behind_seconds", json_name: "behindSeconds", number: 1, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "from_archiver", json_name: "fromArchiver", number: 2, repeated: false, oneof: None, kind: Kind::Bool },
] };
static COREDPB__REPORTBACKUPRESPONSE: Shape = Shape { name: "coredpb.ReportBackupResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static COREDPB__ROSTERAPPLYREQUEST: Shape = Shape { name: "coredpb.RosterApplyRequest", oneofs: &[], fields: &[
Field { name: "entries", json_name: "entries", number: 1, repeated: true, oneof: None, kind: Kind::Message(&COREDPB__ROSTERENTRY) },
] };
static COREDPB__ROSTERAPPLYRESPONSE: Shape = Shape { name: "coredpb.RosterApplyResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "members", json_name: "members", number: 2, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__MEMBER) },
] };
static COREDPB__ROSTERENTRY: Shape = Shape { name: "coredpb.RosterEntry", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::String },
Field { name: "peer_urls", json_name: "peerUrls", number: 2, repeated: true, oneof: None, kind: Kind::String },
Field { name: "member_id", json_name: "memberId", number: 3, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "state", json_name: "state", number: 4, repeated: false, oneof: None, kind: Kind::Enum(&COREDPB__ROSTERENTRY__STATE) },
] };
static COREDPB__ROSTERLISTREQUEST: Shape = Shape { name: "coredpb.RosterListRequest", oneofs: &[], fields: &[
] };
static COREDPB__ROSTERLISTRESPONSE: Shape = Shape { name: "coredpb.RosterListResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "entries", json_name: "entries", number: 2, repeated: true, oneof: None, kind: Kind::Message(&COREDPB__ROSTERENTRY) },
] };
static COREDPB__STANDBYREPORT: Shape = Shape { name: "coredpb.StandbyReport", oneofs: &["coredpb.StandbyReport._reason", "coredpb.StandbyReport._caught_up_ms", "coredpb.StandbyReport._source_revision", "coredpb.StandbyReport._heard_ms", "coredpb.StandbyReport._fence", "coredpb.StandbyReport._waited_ms", "coredpb.StandbyReport._expected_pause_ms"], fields: &[
Field { name: "follows", json_name: "follows", number: 1, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "leads", json_name: "leads", number: 2, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "state", json_name: "state", number: 3, repeated: false, oneof: None, kind: Kind::Enum(&COREDPB__STANDBYREPORT__STATE) },
Field { name: "reason", json_name: "reason", number: 4, repeated: false, oneof: Some(0), kind: Kind::String },
Field { name: "caught_up_ms", json_name: "caughtUpMs", number: 5, repeated: false, oneof: Some(1), kind: Kind::Uint64 },
Field { name: "source", json_name: "source", number: 6, repeated: true, oneof: None, kind: Kind::String },
Field { name: "source_revision", json_name: "sourceRevision", number: 10, repeated: false, oneof: Some(2), kind: Kind::Int64 },
Field { name: "revision", json_name: "revision", number: 11, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "heard_ms", json_name: "heardMs", number: 12, repeated: false, oneof: Some(3), kind: Kind::Uint64 },
Field { name: "leases", json_name: "leases", number: 13, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "compared", json_name: "compared", number: 14, repeated: false, oneof: None, kind: Kind::Message(&COREDPB__STANDBYREPORT__COMPARISON) },
Field { name: "rejections", json_name: "rejections", number: 15, repeated: true, oneof: None, kind: Kind::String },
Field { name: "warnings", json_name: "warnings", number: 16, repeated: true, oneof: None, kind: Kind::String },
Field { name: "fence", json_name: "fence", number: 17, repeated: false, oneof: Some(4), kind: Kind::Uint64 },
Field { name: "waited_ms", json_name: "waitedMs", number: 18, repeated: false, oneof: Some(5), kind: Kind::Uint64 },
Field { name: "expected_pause_ms", json_name: "expectedPauseMs", number: 20, repeated: false, oneof: Some(6), kind: Kind::Uint64 },
] };
static COREDPB__STANDBYREPORT__COMPARISON: Shape = Shape { name: "coredpb.StandbyReport.Comparison", oneofs: &[], fields: &[
Field { name: "revision", json_name: "revision", number: 1, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "equal", json_name: "equal", number: 2, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "took_ms", json_name: "tookMs", number: 3, repeated: false, oneof: None, kind: Kind::Uint64 },
] };
static COREDPB__STANDBYSTATUSREQUEST: Shape = Shape { name: "coredpb.StandbyStatusRequest", oneofs: &[], fields: &[
Field { name: "with_writes", json_name: "withWrites", number: 1, repeated: false, oneof: None, kind: Kind::Bool },
] };
static COREDPB__STANDBYSTATUSRESPONSE: Shape = Shape { name: "coredpb.StandbyStatusResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "report", json_name: "report", number: 2, repeated: false, oneof: None, kind: Kind::Message(&COREDPB__STANDBYREPORT) },
Field { name: "writes", json_name: "writes", number: 3, repeated: false, oneof: None, kind: Kind::Message(&COREDPB__PROXIEDWRITES) },
] };
static COREDPB__TAKEOVERREQUEST: Shape = Shape { name: "coredpb.TakeOverRequest", oneofs: &[], fields: &[
Field { name: "dry_run", json_name: "dryRun", number: 1, repeated: false, oneof: None, kind: Kind::Bool },
] };
static COREDPB__TAKEOVERRESPONSE: Shape = Shape { name: "coredpb.TakeOverResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "report", json_name: "report", number: 2, repeated: false, oneof: None, kind: Kind::Message(&COREDPB__STANDBYREPORT) },
] };
static ETCDSERVERPB__ALARMMEMBER: Shape = Shape { name: "etcdserverpb.AlarmMember", oneofs: &[], fields: &[
Field { name: "memberID", json_name: "memberID", number: 1, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "alarm", json_name: "alarm", number: 2, repeated: false, oneof: None, kind: Kind::Enum(&ETCDSERVERPB__ALARMTYPE) },
] };
static ETCDSERVERPB__ALARMREQUEST: Shape = Shape { name: "etcdserverpb.AlarmRequest", oneofs: &[], fields: &[
Field { name: "action", json_name: "action", number: 1, repeated: false, oneof: None, kind: Kind::Enum(&ETCDSERVERPB__ALARMREQUEST__ALARMACTION) },
Field { name: "memberID", json_name: "memberID", number: 2, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "alarm", json_name: "alarm", number: 3, repeated: false, oneof: None, kind: Kind::Enum(&ETCDSERVERPB__ALARMTYPE) },
] };
static ETCDSERVERPB__ALARMRESPONSE: Shape = Shape { name: "etcdserverpb.AlarmResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "alarms", json_name: "alarms", number: 2, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__ALARMMEMBER) },
] };
static ETCDSERVERPB__AUTHDISABLEREQUEST: Shape = Shape { name: "etcdserverpb.AuthDisableRequest", oneofs: &[], fields: &[
] };
static ETCDSERVERPB__AUTHDISABLERESPONSE: Shape = Shape { name: "etcdserverpb.AuthDisableResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__AUTHENABLEREQUEST: Shape = Shape { name: "etcdserverpb.AuthEnableRequest", oneofs: &[], fields: &[
] };
static ETCDSERVERPB__AUTHENABLERESPONSE: Shape = Shape { name: "etcdserverpb.AuthEnableResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__AUTHROLEADDREQUEST: Shape = Shape { name: "etcdserverpb.AuthRoleAddRequest", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__AUTHROLEADDRESPONSE: Shape = Shape { name: "etcdserverpb.AuthRoleAddResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__AUTHROLEDELETEREQUEST: Shape = Shape { name: "etcdserverpb.AuthRoleDeleteRequest", oneofs: &[], fields: &[
Field { name: "role", json_name: "role", number: 1, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__AUTHROLEDELETERESPONSE: Shape = Shape { name: "etcdserverpb.AuthRoleDeleteResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__AUTHROLEGETREQUEST: Shape = Shape { name: "etcdserverpb.AuthRoleGetRequest", oneofs: &[], fields: &[
Field { name: "role", json_name: "role", number: 1, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__AUTHROLEGETRESPONSE: Shape = Shape { name: "etcdserverpb.AuthRoleGetResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "perm", json_name: "perm", number: 2, repeated: true, oneof: None, kind: Kind::Message(&AUTHPB__PERMISSION) },
] };
static ETCDSERVERPB__AUTHROLEGRANTPERMISSIONREQUEST: Shape = Shape { name: "etcdserverpb.AuthRoleGrantPermissionRequest", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::String },
Field { name: "perm", json_name: "perm", number: 2, repeated: false, oneof: None, kind: Kind::Message(&AUTHPB__PERMISSION) },
] };
static ETCDSERVERPB__AUTHROLEGRANTPERMISSIONRESPONSE: Shape = Shape { name: "etcdserverpb.AuthRoleGrantPermissionResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__AUTHROLELISTREQUEST: Shape = Shape { name: "etcdserverpb.AuthRoleListRequest", oneofs: &[], fields: &[
] };
static ETCDSERVERPB__AUTHROLELISTRESPONSE: Shape = Shape { name: "etcdserverpb.AuthRoleListResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "roles", json_name: "roles", number: 2, repeated: true, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__AUTHROLEREVOKEPERMISSIONREQUEST: Shape = Shape { name: "etcdserverpb.AuthRoleRevokePermissionRequest", oneofs: &[], fields: &[
Field { name: "role", json_name: "role", number: 1, repeated: false, oneof: None, kind: Kind::String },
Field { name: "key", json_name: "key", number: 2, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "range_end", json_name: "rangeEnd", number: 3, repeated: false, oneof: None, kind: Kind::Bytes },
] };
static ETCDSERVERPB__AUTHROLEREVOKEPERMISSIONRESPONSE: Shape = Shape { name: "etcdserverpb.AuthRoleRevokePermissionResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__AUTHSTATUSREQUEST: Shape = Shape { name: "etcdserverpb.AuthStatusRequest", oneofs: &[], fields: &[
] };
static ETCDSERVERPB__AUTHSTATUSRESPONSE: Shape = Shape { name: "etcdserverpb.AuthStatusResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "enabled", json_name: "enabled", number: 2, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "authRevision", json_name: "authRevision", number: 3, repeated: false, oneof: None, kind: Kind::Uint64 },
] };
static ETCDSERVERPB__AUTHUSERADDREQUEST: Shape = Shape { name: "etcdserverpb.AuthUserAddRequest", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::String },
Field { name: "password", json_name: "password", number: 2, repeated: false, oneof: None, kind: Kind::String },
Field { name: "options", json_name: "options", number: 3, repeated: false, oneof: None, kind: Kind::Message(&AUTHPB__USERADDOPTIONS) },
Field { name: "hashedPassword", json_name: "hashedPassword", number: 4, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__AUTHUSERADDRESPONSE: Shape = Shape { name: "etcdserverpb.AuthUserAddResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__AUTHUSERCHANGEPASSWORDREQUEST: Shape = Shape { name: "etcdserverpb.AuthUserChangePasswordRequest", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::String },
Field { name: "password", json_name: "password", number: 2, repeated: false, oneof: None, kind: Kind::String },
Field { name: "hashedPassword", json_name: "hashedPassword", number: 3, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__AUTHUSERCHANGEPASSWORDRESPONSE: Shape = Shape { name: "etcdserverpb.AuthUserChangePasswordResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__AUTHUSERDELETEREQUEST: Shape = Shape { name: "etcdserverpb.AuthUserDeleteRequest", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__AUTHUSERDELETERESPONSE: Shape = Shape { name: "etcdserverpb.AuthUserDeleteResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__AUTHUSERGETREQUEST: Shape = Shape { name: "etcdserverpb.AuthUserGetRequest", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__AUTHUSERGETRESPONSE: Shape = Shape { name: "etcdserverpb.AuthUserGetResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "roles", json_name: "roles", number: 2, repeated: true, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__AUTHUSERGRANTROLEREQUEST: Shape = Shape { name: "etcdserverpb.AuthUserGrantRoleRequest", oneofs: &[], fields: &[
Field { name: "user", json_name: "user", number: 1, repeated: false, oneof: None, kind: Kind::String },
Field { name: "role", json_name: "role", number: 2, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__AUTHUSERGRANTROLERESPONSE: Shape = Shape { name: "etcdserverpb.AuthUserGrantRoleResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__AUTHUSERLISTREQUEST: Shape = Shape { name: "etcdserverpb.AuthUserListRequest", oneofs: &[], fields: &[
] };
static ETCDSERVERPB__AUTHUSERLISTRESPONSE: Shape = Shape { name: "etcdserverpb.AuthUserListResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "users", json_name: "users", number: 2, repeated: true, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__AUTHUSERREVOKEROLEREQUEST: Shape = Shape { name: "etcdserverpb.AuthUserRevokeRoleRequest", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::String },
Field { name: "role", json_name: "role", number: 2, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__AUTHUSERREVOKEROLERESPONSE: Shape = Shape { name: "etcdserverpb.AuthUserRevokeRoleResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__AUTHENTICATEREQUEST: Shape = Shape { name: "etcdserverpb.AuthenticateRequest", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::String },
Field { name: "password", json_name: "password", number: 2, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__AUTHENTICATERESPONSE: Shape = Shape { name: "etcdserverpb.AuthenticateResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "token", json_name: "token", number: 2, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__COMPACTIONREQUEST: Shape = Shape { name: "etcdserverpb.CompactionRequest", oneofs: &[], fields: &[
Field { name: "revision", json_name: "revision", number: 1, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "physical", json_name: "physical", number: 2, repeated: false, oneof: None, kind: Kind::Bool },
] };
static ETCDSERVERPB__COMPACTIONRESPONSE: Shape = Shape { name: "etcdserverpb.CompactionResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__COMPARE: Shape = Shape { name: "etcdserverpb.Compare", oneofs: &["etcdserverpb.Compare.target_union"], fields: &[
Field { name: "result", json_name: "result", number: 1, repeated: false, oneof: None, kind: Kind::Enum(&ETCDSERVERPB__COMPARE__COMPARERESULT) },
Field { name: "target", json_name: "target", number: 2, repeated: false, oneof: None, kind: Kind::Enum(&ETCDSERVERPB__COMPARE__COMPARETARGET) },
Field { name: "key", json_name: "key", number: 3, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "version", json_name: "version", number: 4, repeated: false, oneof: Some(0), kind: Kind::Int64 },
Field { name: "create_revision", json_name: "createRevision", number: 5, repeated: false, oneof: Some(0), kind: Kind::Int64 },
Field { name: "mod_revision", json_name: "modRevision", number: 6, repeated: false, oneof: Some(0), kind: Kind::Int64 },
Field { name: "value", json_name: "value", number: 7, repeated: false, oneof: Some(0), kind: Kind::Bytes },
Field { name: "lease", json_name: "lease", number: 8, repeated: false, oneof: Some(0), kind: Kind::Int64 },
Field { name: "range_end", json_name: "rangeEnd", number: 64, repeated: false, oneof: None, kind: Kind::Bytes },
] };
static ETCDSERVERPB__DEFRAGMENTREQUEST: Shape = Shape { name: "etcdserverpb.DefragmentRequest", oneofs: &[], fields: &[
] };
static ETCDSERVERPB__DEFRAGMENTRESPONSE: Shape = Shape { name: "etcdserverpb.DefragmentResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__DELETERANGEREQUEST: Shape = Shape { name: "etcdserverpb.DeleteRangeRequest", oneofs: &[], fields: &[
Field { name: "key", json_name: "key", number: 1, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "range_end", json_name: "rangeEnd", number: 2, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "prev_kv", json_name: "prevKv", number: 3, repeated: false, oneof: None, kind: Kind::Bool },
] };
static ETCDSERVERPB__DELETERANGERESPONSE: Shape = Shape { name: "etcdserverpb.DeleteRangeResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "deleted", json_name: "deleted", number: 2, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "prev_kvs", json_name: "prevKvs", number: 3, repeated: true, oneof: None, kind: Kind::Message(&MVCCPB__KEYVALUE) },
] };
static ETCDSERVERPB__DOWNGRADEINFO: Shape = Shape { name: "etcdserverpb.DowngradeInfo", oneofs: &[], fields: &[
Field { name: "enabled", json_name: "enabled", number: 1, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "targetVersion", json_name: "targetVersion", number: 2, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__DOWNGRADEREQUEST: Shape = Shape { name: "etcdserverpb.DowngradeRequest", oneofs: &[], fields: &[
Field { name: "action", json_name: "action", number: 1, repeated: false, oneof: None, kind: Kind::Enum(&ETCDSERVERPB__DOWNGRADEREQUEST__DOWNGRADEACTION) },
Field { name: "version", json_name: "version", number: 2, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__DOWNGRADERESPONSE: Shape = Shape { name: "etcdserverpb.DowngradeResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "version", json_name: "version", number: 2, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__DOWNGRADEVERSIONTESTREQUEST: Shape = Shape { name: "etcdserverpb.DowngradeVersionTestRequest", oneofs: &[], fields: &[
Field { name: "ver", json_name: "ver", number: 1, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__HASHKVREQUEST: Shape = Shape { name: "etcdserverpb.HashKVRequest", oneofs: &[], fields: &[
Field { name: "revision", json_name: "revision", number: 1, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static ETCDSERVERPB__HASHKVRESPONSE: Shape = Shape { name: "etcdserverpb.HashKVResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "hash", json_name: "hash", number: 2, repeated: false, oneof: None, kind: Kind::Uint32 },
Field { name: "compact_revision", json_name: "compactRevision", number: 3, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "hash_revision", json_name: "hashRevision", number: 4, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static ETCDSERVERPB__HASHREQUEST: Shape = Shape { name: "etcdserverpb.HashRequest", oneofs: &[], fields: &[
] };
static ETCDSERVERPB__HASHRESPONSE: Shape = Shape { name: "etcdserverpb.HashResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "hash", json_name: "hash", number: 2, repeated: false, oneof: None, kind: Kind::Uint32 },
] };
static ETCDSERVERPB__HISTORYEND: Shape = Shape { name: "etcdserverpb.HistoryEnd", oneofs: &[], fields: &[
Field { name: "epoch", json_name: "epoch", number: 1, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "revision", json_name: "revision", number: 2, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "controlRecords", json_name: "controlRecords", number: 3, repeated: false, oneof: None, kind: Kind::Uint64 },
] };
static ETCDSERVERPB__LEASECHECKPOINT: Shape = Shape { name: "etcdserverpb.LeaseCheckpoint", oneofs: &[], fields: &[
Field { name: "ID", json_name: "ID", number: 1, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "remaining_TTL", json_name: "remainingTTL", number: 2, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static ETCDSERVERPB__LEASECHECKPOINTREQUEST: Shape = Shape { name: "etcdserverpb.LeaseCheckpointRequest", oneofs: &[], fields: &[
Field { name: "checkpoints", json_name: "checkpoints", number: 1, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__LEASECHECKPOINT) },
] };
static ETCDSERVERPB__LEASECHECKPOINTRESPONSE: Shape = Shape { name: "etcdserverpb.LeaseCheckpointResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__LEASEGRANTREQUEST: Shape = Shape { name: "etcdserverpb.LeaseGrantRequest", oneofs: &[], fields: &[
Field { name: "TTL", json_name: "TTL", number: 1, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "ID", json_name: "ID", number: 2, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static ETCDSERVERPB__LEASEGRANTRESPONSE: Shape = Shape { name: "etcdserverpb.LeaseGrantResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "ID", json_name: "ID", number: 2, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "TTL", json_name: "TTL", number: 3, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "error", json_name: "error", number: 4, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__LEASEKEEPALIVEREQUEST: Shape = Shape { name: "etcdserverpb.LeaseKeepAliveRequest", oneofs: &[], fields: &[
Field { name: "ID", json_name: "ID", number: 1, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static ETCDSERVERPB__LEASEKEEPALIVERESPONSE: Shape = Shape { name: "etcdserverpb.LeaseKeepAliveResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "ID", json_name: "ID", number: 2, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "TTL", json_name: "TTL", number: 3, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static ETCDSERVERPB__LEASELEASESREQUEST: Shape = Shape { name: "etcdserverpb.LeaseLeasesRequest", oneofs: &[], fields: &[
] };
static ETCDSERVERPB__LEASELEASESRESPONSE: Shape = Shape { name: "etcdserverpb.LeaseLeasesResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "leases", json_name: "leases", number: 2, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__LEASESTATUS) },
] };
static ETCDSERVERPB__LEASEREVOKEREQUEST: Shape = Shape { name: "etcdserverpb.LeaseRevokeRequest", oneofs: &[], fields: &[
Field { name: "ID", json_name: "ID", number: 1, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static ETCDSERVERPB__LEASEREVOKERESPONSE: Shape = Shape { name: "etcdserverpb.LeaseRevokeResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__LEASESTATUS: Shape = Shape { name: "etcdserverpb.LeaseStatus", oneofs: &[], fields: &[
Field { name: "ID", json_name: "ID", number: 1, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static ETCDSERVERPB__LEASETIMETOLIVEREQUEST: Shape = Shape { name: "etcdserverpb.LeaseTimeToLiveRequest", oneofs: &[], fields: &[
Field { name: "ID", json_name: "ID", number: 1, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "keys", json_name: "keys", number: 2, repeated: false, oneof: None, kind: Kind::Bool },
] };
static ETCDSERVERPB__LEASETIMETOLIVERESPONSE: Shape = Shape { name: "etcdserverpb.LeaseTimeToLiveResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "ID", json_name: "ID", number: 2, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "TTL", json_name: "TTL", number: 3, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "grantedTTL", json_name: "grantedTTL", number: 4, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "keys", json_name: "keys", number: 5, repeated: true, oneof: None, kind: Kind::Bytes },
] };
static ETCDSERVERPB__MEMBER: Shape = Shape { name: "etcdserverpb.Member", oneofs: &[], fields: &[
Field { name: "ID", json_name: "ID", number: 1, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "name", json_name: "name", number: 2, repeated: false, oneof: None, kind: Kind::String },
Field { name: "peerURLs", json_name: "peerURLs", number: 3, repeated: true, oneof: None, kind: Kind::String },
Field { name: "clientURLs", json_name: "clientURLs", number: 4, repeated: true, oneof: None, kind: Kind::String },
Field { name: "isLearner", json_name: "isLearner", number: 5, repeated: false, oneof: None, kind: Kind::Bool },
] };
static ETCDSERVERPB__MEMBERADDREQUEST: Shape = Shape { name: "etcdserverpb.MemberAddRequest", oneofs: &[], fields: &[
Field { name: "peerURLs", json_name: "peerURLs", number: 1, repeated: true, oneof: None, kind: Kind::String },
Field { name: "isLearner", json_name: "isLearner", number: 2, repeated: false, oneof: None, kind: Kind::Bool },
] };
static ETCDSERVERPB__MEMBERADDRESPONSE: Shape = Shape { name: "etcdserverpb.MemberAddResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "member", json_name: "member", number: 2, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__MEMBER) },
Field { name: "members", json_name: "members", number: 3, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__MEMBER) },
] };
static ETCDSERVERPB__MEMBERLISTREQUEST: Shape = Shape { name: "etcdserverpb.MemberListRequest", oneofs: &[], fields: &[
Field { name: "linearizable", json_name: "linearizable", number: 1, repeated: false, oneof: None, kind: Kind::Bool },
] };
static ETCDSERVERPB__MEMBERLISTRESPONSE: Shape = Shape { name: "etcdserverpb.MemberListResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "members", json_name: "members", number: 2, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__MEMBER) },
] };
static ETCDSERVERPB__MEMBERPROMOTEREQUEST: Shape = Shape { name: "etcdserverpb.MemberPromoteRequest", oneofs: &[], fields: &[
Field { name: "ID", json_name: "ID", number: 1, repeated: false, oneof: None, kind: Kind::Uint64 },
] };
static ETCDSERVERPB__MEMBERPROMOTERESPONSE: Shape = Shape { name: "etcdserverpb.MemberPromoteResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "members", json_name: "members", number: 2, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__MEMBER) },
] };
static ETCDSERVERPB__MEMBERREMOVEREQUEST: Shape = Shape { name: "etcdserverpb.MemberRemoveRequest", oneofs: &[], fields: &[
Field { name: "ID", json_name: "ID", number: 1, repeated: false, oneof: None, kind: Kind::Uint64 },
] };
static ETCDSERVERPB__MEMBERREMOVERESPONSE: Shape = Shape { name: "etcdserverpb.MemberRemoveResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "members", json_name: "members", number: 2, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__MEMBER) },
] };
static ETCDSERVERPB__MEMBERUPDATEREQUEST: Shape = Shape { name: "etcdserverpb.MemberUpdateRequest", oneofs: &[], fields: &[
Field { name: "ID", json_name: "ID", number: 1, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "peerURLs", json_name: "peerURLs", number: 2, repeated: true, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__MEMBERUPDATERESPONSE: Shape = Shape { name: "etcdserverpb.MemberUpdateResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "members", json_name: "members", number: 2, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__MEMBER) },
] };
static ETCDSERVERPB__MOVELEADERREQUEST: Shape = Shape { name: "etcdserverpb.MoveLeaderRequest", oneofs: &[], fields: &[
Field { name: "targetID", json_name: "targetID", number: 1, repeated: false, oneof: None, kind: Kind::Uint64 },
] };
static ETCDSERVERPB__MOVELEADERRESPONSE: Shape = Shape { name: "etcdserverpb.MoveLeaderResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static ETCDSERVERPB__PUTREQUEST: Shape = Shape { name: "etcdserverpb.PutRequest", oneofs: &[], fields: &[
Field { name: "key", json_name: "key", number: 1, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "value", json_name: "value", number: 2, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "lease", json_name: "lease", number: 3, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "prev_kv", json_name: "prevKv", number: 4, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "ignore_value", json_name: "ignoreValue", number: 5, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "ignore_lease", json_name: "ignoreLease", number: 6, repeated: false, oneof: None, kind: Kind::Bool },
] };
static ETCDSERVERPB__PUTRESPONSE: Shape = Shape { name: "etcdserverpb.PutResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "prev_kv", json_name: "prevKv", number: 2, repeated: false, oneof: None, kind: Kind::Message(&MVCCPB__KEYVALUE) },
] };
static ETCDSERVERPB__RANGEREQUEST: Shape = Shape { name: "etcdserverpb.RangeRequest", oneofs: &[], fields: &[
Field { name: "key", json_name: "key", number: 1, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "range_end", json_name: "rangeEnd", number: 2, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "limit", json_name: "limit", number: 3, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "revision", json_name: "revision", number: 4, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "sort_order", json_name: "sortOrder", number: 5, repeated: false, oneof: None, kind: Kind::Enum(&ETCDSERVERPB__RANGEREQUEST__SORTORDER) },
Field { name: "sort_target", json_name: "sortTarget", number: 6, repeated: false, oneof: None, kind: Kind::Enum(&ETCDSERVERPB__RANGEREQUEST__SORTTARGET) },
Field { name: "serializable", json_name: "serializable", number: 7, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "keys_only", json_name: "keysOnly", number: 8, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "count_only", json_name: "countOnly", number: 9, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "min_mod_revision", json_name: "minModRevision", number: 10, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "max_mod_revision", json_name: "maxModRevision", number: 11, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "min_create_revision", json_name: "minCreateRevision", number: 12, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "max_create_revision", json_name: "maxCreateRevision", number: 13, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static ETCDSERVERPB__RANGERESPONSE: Shape = Shape { name: "etcdserverpb.RangeResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "kvs", json_name: "kvs", number: 2, repeated: true, oneof: None, kind: Kind::Message(&MVCCPB__KEYVALUE) },
Field { name: "more", json_name: "more", number: 3, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "count", json_name: "count", number: 4, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static ETCDSERVERPB__RANGESTREAMRESPONSE: Shape = Shape { name: "etcdserverpb.RangeStreamResponse", oneofs: &[], fields: &[
Field { name: "range_response", json_name: "rangeResponse", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RANGERESPONSE) },
] };
static ETCDSERVERPB__REQUESTOP: Shape = Shape { name: "etcdserverpb.RequestOp", oneofs: &["etcdserverpb.RequestOp.request"], fields: &[
Field { name: "request_range", json_name: "requestRange", number: 1, repeated: false, oneof: Some(0), kind: Kind::Message(&ETCDSERVERPB__RANGEREQUEST) },
Field { name: "request_put", json_name: "requestPut", number: 2, repeated: false, oneof: Some(0), kind: Kind::Message(&ETCDSERVERPB__PUTREQUEST) },
Field { name: "request_delete_range", json_name: "requestDeleteRange", number: 3, repeated: false, oneof: Some(0), kind: Kind::Message(&ETCDSERVERPB__DELETERANGEREQUEST) },
Field { name: "request_txn", json_name: "requestTxn", number: 4, repeated: false, oneof: Some(0), kind: Kind::Message(&ETCDSERVERPB__TXNREQUEST) },
] };
static ETCDSERVERPB__RESPONSEHEADER: Shape = Shape { name: "etcdserverpb.ResponseHeader", oneofs: &[], fields: &[
Field { name: "cluster_id", json_name: "clusterId", number: 1, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "member_id", json_name: "memberId", number: 2, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "revision", json_name: "revision", number: 3, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "raft_term", json_name: "raftTerm", number: 4, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "leader_id", json_name: "leaderId", number: 5, repeated: false, oneof: None, kind: Kind::Uint64 },
] };
static ETCDSERVERPB__RESPONSEOP: Shape = Shape { name: "etcdserverpb.ResponseOp", oneofs: &["etcdserverpb.ResponseOp.response"], fields: &[
Field { name: "response_range", json_name: "responseRange", number: 1, repeated: false, oneof: Some(0), kind: Kind::Message(&ETCDSERVERPB__RANGERESPONSE) },
Field { name: "response_put", json_name: "responsePut", number: 2, repeated: false, oneof: Some(0), kind: Kind::Message(&ETCDSERVERPB__PUTRESPONSE) },
Field { name: "response_delete_range", json_name: "responseDeleteRange", number: 3, repeated: false, oneof: Some(0), kind: Kind::Message(&ETCDSERVERPB__DELETERANGERESPONSE) },
Field { name: "response_txn", json_name: "responseTxn", number: 4, repeated: false, oneof: Some(0), kind: Kind::Message(&ETCDSERVERPB__TXNRESPONSE) },
] };
static ETCDSERVERPB__SNAPSHOTREQUEST: Shape = Shape { name: "etcdserverpb.SnapshotRequest", oneofs: &[], fields: &[
Field { name: "coredNative", json_name: "coredNative", number: 1000, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "coredAllowStale", json_name: "coredAllowStale", number: 1001, repeated: false, oneof: None, kind: Kind::Bool },
] };
static ETCDSERVERPB__SNAPSHOTRESPONSE: Shape = Shape { name: "etcdserverpb.SnapshotResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "remaining_bytes", json_name: "remainingBytes", number: 2, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "blob", json_name: "blob", number: 3, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "version", json_name: "version", number: 4, repeated: false, oneof: None, kind: Kind::String },
] };
static ETCDSERVERPB__STATUSREQUEST: Shape = Shape { name: "etcdserverpb.StatusRequest", oneofs: &[], fields: &[
] };
static ETCDSERVERPB__STATUSRESPONSE: Shape = Shape { name: "etcdserverpb.StatusResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "version", json_name: "version", number: 2, repeated: false, oneof: None, kind: Kind::String },
Field { name: "dbSize", json_name: "dbSize", number: 3, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "leader", json_name: "leader", number: 4, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "raftIndex", json_name: "raftIndex", number: 5, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "raftTerm", json_name: "raftTerm", number: 6, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "raftAppliedIndex", json_name: "raftAppliedIndex", number: 7, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "errors", json_name: "errors", number: 8, repeated: true, oneof: None, kind: Kind::String },
Field { name: "dbSizeInUse", json_name: "dbSizeInUse", number: 9, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "isLearner", json_name: "isLearner", number: 10, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "storageVersion", json_name: "storageVersion", number: 11, repeated: false, oneof: None, kind: Kind::String },
Field { name: "dbSizeQuota", json_name: "dbSizeQuota", number: 12, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "downgradeInfo", json_name: "downgradeInfo", number: 13, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__DOWNGRADEINFO) },
Field { name: "coredVersion", json_name: "coredVersion", number: 1000, repeated: false, oneof: None, kind: Kind::String },
Field { name: "coredClusterVersion", json_name: "coredClusterVersion", number: 1001, repeated: false, oneof: None, kind: Kind::String },
Field { name: "coredStorageVersion", json_name: "coredStorageVersion", number: 1002, repeated: false, oneof: None, kind: Kind::String },
Field { name: "coredIncarnation", json_name: "coredIncarnation", number: 1004, repeated: false, oneof: None, kind: Kind::Uint64 },
Field { name: "coredHistoryEnd", json_name: "coredHistoryEnd", number: 1008, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__HISTORYEND) },
] };
static ETCDSERVERPB__TXNREQUEST: Shape = Shape { name: "etcdserverpb.TxnRequest", oneofs: &[], fields: &[
Field { name: "compare", json_name: "compare", number: 1, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__COMPARE) },
Field { name: "success", json_name: "success", number: 2, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__REQUESTOP) },
Field { name: "failure", json_name: "failure", number: 3, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__REQUESTOP) },
] };
static ETCDSERVERPB__TXNRESPONSE: Shape = Shape { name: "etcdserverpb.TxnResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "succeeded", json_name: "succeeded", number: 2, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "responses", json_name: "responses", number: 3, repeated: true, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEOP) },
] };
static ETCDSERVERPB__WATCHCANCELREQUEST: Shape = Shape { name: "etcdserverpb.WatchCancelRequest", oneofs: &[], fields: &[
Field { name: "watch_id", json_name: "watchId", number: 1, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static ETCDSERVERPB__WATCHCREATEREQUEST: Shape = Shape { name: "etcdserverpb.WatchCreateRequest", oneofs: &[], fields: &[
Field { name: "key", json_name: "key", number: 1, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "range_end", json_name: "rangeEnd", number: 2, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "start_revision", json_name: "startRevision", number: 3, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "progress_notify", json_name: "progressNotify", number: 4, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "filters", json_name: "filters", number: 5, repeated: true, oneof: None, kind: Kind::Enum(&ETCDSERVERPB__WATCHCREATEREQUEST__FILTERTYPE) },
Field { name: "prev_kv", json_name: "prevKv", number: 6, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "watch_id", json_name: "watchId", number: 7, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "fragment", json_name: "fragment", number: 8, repeated: false, oneof: None, kind: Kind::Bool },
] };
static ETCDSERVERPB__WATCHPROGRESSREQUEST: Shape = Shape { name: "etcdserverpb.WatchProgressRequest", oneofs: &[], fields: &[
] };
static ETCDSERVERPB__WATCHREQUEST: Shape = Shape { name: "etcdserverpb.WatchRequest", oneofs: &["etcdserverpb.WatchRequest.request_union"], fields: &[
Field { name: "create_request", json_name: "createRequest", number: 1, repeated: false, oneof: Some(0), kind: Kind::Message(&ETCDSERVERPB__WATCHCREATEREQUEST) },
Field { name: "cancel_request", json_name: "cancelRequest", number: 2, repeated: false, oneof: Some(0), kind: Kind::Message(&ETCDSERVERPB__WATCHCANCELREQUEST) },
Field { name: "progress_request", json_name: "progressRequest", number: 3, repeated: false, oneof: Some(0), kind: Kind::Message(&ETCDSERVERPB__WATCHPROGRESSREQUEST) },
] };
static ETCDSERVERPB__WATCHRESPONSE: Shape = Shape { name: "etcdserverpb.WatchResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "watch_id", json_name: "watchId", number: 2, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "created", json_name: "created", number: 3, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "canceled", json_name: "canceled", number: 4, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "compact_revision", json_name: "compactRevision", number: 5, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "cancel_reason", json_name: "cancelReason", number: 6, repeated: false, oneof: None, kind: Kind::String },
Field { name: "fragment", json_name: "fragment", number: 7, repeated: false, oneof: None, kind: Kind::Bool },
Field { name: "events", json_name: "events", number: 11, repeated: true, oneof: None, kind: Kind::Message(&MVCCPB__EVENT) },
] };
static MVCCPB__EVENT: Shape = Shape { name: "mvccpb.Event", oneofs: &[], fields: &[
Field { name: "type", json_name: "type", number: 1, repeated: false, oneof: None, kind: Kind::Enum(&MVCCPB__EVENT__EVENTTYPE) },
Field { name: "kv", json_name: "kv", number: 2, repeated: false, oneof: None, kind: Kind::Message(&MVCCPB__KEYVALUE) },
Field { name: "prev_kv", json_name: "prevKv", number: 3, repeated: false, oneof: None, kind: Kind::Message(&MVCCPB__KEYVALUE) },
] };
static MVCCPB__KEYVALUE: Shape = Shape { name: "mvccpb.KeyValue", oneofs: &[], fields: &[
Field { name: "key", json_name: "key", number: 1, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "create_revision", json_name: "createRevision", number: 2, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "mod_revision", json_name: "modRevision", number: 3, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "version", json_name: "version", number: 4, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "value", json_name: "value", number: 5, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "lease", json_name: "lease", number: 6, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static V3ELECTIONPB__CAMPAIGNREQUEST: Shape = Shape { name: "v3electionpb.CampaignRequest", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "lease", json_name: "lease", number: 2, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "value", json_name: "value", number: 3, repeated: false, oneof: None, kind: Kind::Bytes },
] };
static V3ELECTIONPB__CAMPAIGNRESPONSE: Shape = Shape { name: "v3electionpb.CampaignResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "leader", json_name: "leader", number: 2, repeated: false, oneof: None, kind: Kind::Message(&V3ELECTIONPB__LEADERKEY) },
] };
static V3ELECTIONPB__LEADERKEY: Shape = Shape { name: "v3electionpb.LeaderKey", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "key", json_name: "key", number: 2, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "rev", json_name: "rev", number: 3, repeated: false, oneof: None, kind: Kind::Int64 },
Field { name: "lease", json_name: "lease", number: 4, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static V3ELECTIONPB__LEADERREQUEST: Shape = Shape { name: "v3electionpb.LeaderRequest", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::Bytes },
] };
static V3ELECTIONPB__LEADERRESPONSE: Shape = Shape { name: "v3electionpb.LeaderResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "kv", json_name: "kv", number: 2, repeated: false, oneof: None, kind: Kind::Message(&MVCCPB__KEYVALUE) },
] };
static V3ELECTIONPB__PROCLAIMREQUEST: Shape = Shape { name: "v3electionpb.ProclaimRequest", oneofs: &[], fields: &[
Field { name: "leader", json_name: "leader", number: 1, repeated: false, oneof: None, kind: Kind::Message(&V3ELECTIONPB__LEADERKEY) },
Field { name: "value", json_name: "value", number: 2, repeated: false, oneof: None, kind: Kind::Bytes },
] };
static V3ELECTIONPB__PROCLAIMRESPONSE: Shape = Shape { name: "v3electionpb.ProclaimResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static V3ELECTIONPB__RESIGNREQUEST: Shape = Shape { name: "v3electionpb.ResignRequest", oneofs: &[], fields: &[
Field { name: "leader", json_name: "leader", number: 1, repeated: false, oneof: None, kind: Kind::Message(&V3ELECTIONPB__LEADERKEY) },
] };
static V3ELECTIONPB__RESIGNRESPONSE: Shape = Shape { name: "v3electionpb.ResignResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
static V3LOCKPB__LOCKREQUEST: Shape = Shape { name: "v3lockpb.LockRequest", oneofs: &[], fields: &[
Field { name: "name", json_name: "name", number: 1, repeated: false, oneof: None, kind: Kind::Bytes },
Field { name: "lease", json_name: "lease", number: 2, repeated: false, oneof: None, kind: Kind::Int64 },
] };
static V3LOCKPB__LOCKRESPONSE: Shape = Shape { name: "v3lockpb.LockResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
Field { name: "key", json_name: "key", number: 2, repeated: false, oneof: None, kind: Kind::Bytes },
] };
static V3LOCKPB__UNLOCKREQUEST: Shape = Shape { name: "v3lockpb.UnlockRequest", oneofs: &[], fields: &[
Field { name: "key", json_name: "key", number: 1, repeated: false, oneof: None, kind: Kind::Bytes },
] };
static V3LOCKPB__UNLOCKRESPONSE: Shape = Shape { name: "v3lockpb.UnlockResponse", oneofs: &[], fields: &[
Field { name: "header", json_name: "header", number: 1, repeated: false, oneof: None, kind: Kind::Message(&ETCDSERVERPB__RESPONSEHEADER) },
] };
pub(super) static SHAPES: &[&Shape] = &[&AUTHPB__PERMISSION,
&AUTHPB__ROLE,
&AUTHPB__USER,
&AUTHPB__USERADDOPTIONS,
&COREDPB__GIVEUPARCHIVEREQUEST,
&COREDPB__GIVEUPARCHIVERESPONSE,
&COREDPB__LIMIT,
&COREDPB__LIMITLISTREQUEST,
&COREDPB__LIMITLISTRESPONSE,
&COREDPB__LIMITSETREQUEST,
&COREDPB__LIMITSETRESPONSE,
&COREDPB__MEMBERREPLACEREQUEST,
&COREDPB__MEMBERREPLACERESPONSE,
&COREDPB__PROXIEDWRITES,
&COREDPB__PROXIEDWRITES__BLOCK,
&COREDPB__REPORTBACKUPREQUEST,
&COREDPB__REPORTBACKUPRESPONSE,
&COREDPB__ROSTERAPPLYREQUEST,
&COREDPB__ROSTERAPPLYRESPONSE,
&COREDPB__ROSTERENTRY,
&COREDPB__ROSTERLISTREQUEST,
&COREDPB__ROSTERLISTRESPONSE,
&COREDPB__STANDBYREPORT,
&COREDPB__STANDBYREPORT__COMPARISON,
&COREDPB__STANDBYSTATUSREQUEST,
&COREDPB__STANDBYSTATUSRESPONSE,
&COREDPB__TAKEOVERREQUEST,
&COREDPB__TAKEOVERRESPONSE,
&ETCDSERVERPB__ALARMMEMBER,
&ETCDSERVERPB__ALARMREQUEST,
&ETCDSERVERPB__ALARMRESPONSE,
&ETCDSERVERPB__AUTHDISABLEREQUEST,
&ETCDSERVERPB__AUTHDISABLERESPONSE,
&ETCDSERVERPB__AUTHENABLEREQUEST,
&ETCDSERVERPB__AUTHENABLERESPONSE,
&ETCDSERVERPB__AUTHROLEADDREQUEST,
&ETCDSERVERPB__AUTHROLEADDRESPONSE,
&ETCDSERVERPB__AUTHROLEDELETEREQUEST,
&ETCDSERVERPB__AUTHROLEDELETERESPONSE,
&ETCDSERVERPB__AUTHROLEGETREQUEST,
&ETCDSERVERPB__AUTHROLEGETRESPONSE,
&ETCDSERVERPB__AUTHROLEGRANTPERMISSIONREQUEST,
&ETCDSERVERPB__AUTHROLEGRANTPERMISSIONRESPONSE,
&ETCDSERVERPB__AUTHROLELISTREQUEST,
&ETCDSERVERPB__AUTHROLELISTRESPONSE,
&ETCDSERVERPB__AUTHROLEREVOKEPERMISSIONREQUEST,
&ETCDSERVERPB__AUTHROLEREVOKEPERMISSIONRESPONSE,
&ETCDSERVERPB__AUTHSTATUSREQUEST,
&ETCDSERVERPB__AUTHSTATUSRESPONSE,
&ETCDSERVERPB__AUTHUSERADDREQUEST,
&ETCDSERVERPB__AUTHUSERADDRESPONSE,
&ETCDSERVERPB__AUTHUSERCHANGEPASSWORDREQUEST,
&ETCDSERVERPB__AUTHUSERCHANGEPASSWORDRESPONSE,
&ETCDSERVERPB__AUTHUSERDELETEREQUEST,
&ETCDSERVERPB__AUTHUSERDELETERESPONSE,
&ETCDSERVERPB__AUTHUSERGETREQUEST,
&ETCDSERVERPB__AUTHUSERGETRESPONSE,
&ETCDSERVERPB__AUTHUSERGRANTROLEREQUEST,
&ETCDSERVERPB__AUTHUSERGRANTROLERESPONSE,
&ETCDSERVERPB__AUTHUSERLISTREQUEST,
&ETCDSERVERPB__AUTHUSERLISTRESPONSE,
&ETCDSERVERPB__AUTHUSERREVOKEROLEREQUEST,
&ETCDSERVERPB__AUTHUSERREVOKEROLERESPONSE,
&ETCDSERVERPB__AUTHENTICATEREQUEST,
&ETCDSERVERPB__AUTHENTICATERESPONSE,
&ETCDSERVERPB__COMPACTIONREQUEST,
&ETCDSERVERPB__COMPACTIONRESPONSE,
&ETCDSERVERPB__COMPARE,
&ETCDSERVERPB__DEFRAGMENTREQUEST,
&ETCDSERVERPB__DEFRAGMENTRESPONSE,
&ETCDSERVERPB__DELETERANGEREQUEST,
&ETCDSERVERPB__DELETERANGERESPONSE,
&ETCDSERVERPB__DOWNGRADEINFO,
&ETCDSERVERPB__DOWNGRADEREQUEST,
&ETCDSERVERPB__DOWNGRADERESPONSE,
&ETCDSERVERPB__DOWNGRADEVERSIONTESTREQUEST,
&ETCDSERVERPB__HASHKVREQUEST,
&ETCDSERVERPB__HASHKVRESPONSE,
&ETCDSERVERPB__HASHREQUEST,
&ETCDSERVERPB__HASHRESPONSE,
&ETCDSERVERPB__HISTORYEND,
&ETCDSERVERPB__LEASECHECKPOINT,
&ETCDSERVERPB__LEASECHECKPOINTREQUEST,
&ETCDSERVERPB__LEASECHECKPOINTRESPONSE,
&ETCDSERVERPB__LEASEGRANTREQUEST,
&ETCDSERVERPB__LEASEGRANTRESPONSE,
&ETCDSERVERPB__LEASEKEEPALIVEREQUEST,
&ETCDSERVERPB__LEASEKEEPALIVERESPONSE,
&ETCDSERVERPB__LEASELEASESREQUEST,
&ETCDSERVERPB__LEASELEASESRESPONSE,
&ETCDSERVERPB__LEASEREVOKEREQUEST,
&ETCDSERVERPB__LEASEREVOKERESPONSE,
&ETCDSERVERPB__LEASESTATUS,
&ETCDSERVERPB__LEASETIMETOLIVEREQUEST,
&ETCDSERVERPB__LEASETIMETOLIVERESPONSE,
&ETCDSERVERPB__MEMBER,
&ETCDSERVERPB__MEMBERADDREQUEST,
&ETCDSERVERPB__MEMBERADDRESPONSE,
&ETCDSERVERPB__MEMBERLISTREQUEST,
&ETCDSERVERPB__MEMBERLISTRESPONSE,
&ETCDSERVERPB__MEMBERPROMOTEREQUEST,
&ETCDSERVERPB__MEMBERPROMOTERESPONSE,
&ETCDSERVERPB__MEMBERREMOVEREQUEST,
&ETCDSERVERPB__MEMBERREMOVERESPONSE,
&ETCDSERVERPB__MEMBERUPDATEREQUEST,
&ETCDSERVERPB__MEMBERUPDATERESPONSE,
&ETCDSERVERPB__MOVELEADERREQUEST,
&ETCDSERVERPB__MOVELEADERRESPONSE,
&ETCDSERVERPB__PUTREQUEST,
&ETCDSERVERPB__PUTRESPONSE,
&ETCDSERVERPB__RANGEREQUEST,
&ETCDSERVERPB__RANGERESPONSE,
&ETCDSERVERPB__RANGESTREAMRESPONSE,
&ETCDSERVERPB__REQUESTOP,
&ETCDSERVERPB__RESPONSEHEADER,
&ETCDSERVERPB__RESPONSEOP,
&ETCDSERVERPB__SNAPSHOTREQUEST,
&ETCDSERVERPB__SNAPSHOTRESPONSE,
&ETCDSERVERPB__STATUSREQUEST,
&ETCDSERVERPB__STATUSRESPONSE,
&ETCDSERVERPB__TXNREQUEST,
&ETCDSERVERPB__TXNRESPONSE,
&ETCDSERVERPB__WATCHCANCELREQUEST,
&ETCDSERVERPB__WATCHCREATEREQUEST,
&ETCDSERVERPB__WATCHPROGRESSREQUEST,
&ETCDSERVERPB__WATCHREQUEST,
&ETCDSERVERPB__WATCHRESPONSE,
&MVCCPB__EVENT,
&MVCCPB__KEYVALUE,
&V3ELECTIONPB__CAMPAIGNREQUEST,
&V3ELECTIONPB__CAMPAIGNRESPONSE,
&V3ELECTIONPB__LEADERKEY,
&V3ELECTIONPB__LEADERREQUEST,
&V3ELECTIONPB__LEADERRESPONSE,
&V3ELECTIONPB__PROCLAIMREQUEST,
&V3ELECTIONPB__PROCLAIMRESPONSE,
&V3ELECTIONPB__RESIGNREQUEST,
&V3ELECTIONPB__RESIGNRESPONSE,
&V3LOCKPB__LOCKREQUEST,
&V3LOCKPB__LOCKRESPONSE,
&V3LOCKPB__UNLOCKREQUEST,
&V3LOCKPB__UNLOCKRESPONSE,
];
