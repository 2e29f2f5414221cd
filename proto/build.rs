//! Compiles the `.proto` files without protoc.

const PACKAGES: [&str; 17] = [
    "metapb",
    "errorpb",
    "kvrpcpb",
    "deadlock",
    "coprocessor",
    "copr",
    "raft_serverpb",
    "tikvpb",
    "pdpb",
    "pdpeerpb",
    "keyspacepb",
    "mvccpb",
    "etcdserverpb",
    "health",
    "meta_storagepb",
    "resource_manager",
    "import_sstpb",
];

/// Fields that are boxed: large and rarely set ones, to keep responses small, and the stream command enums,
/// which would otherwise be as large as their largest variant on every move. A name without a leading dot
/// stands for that field of every message.
const BOXED: [&str; 11] = [
    "region_error",
    "exec_details_v2",
    ".kvrpcpb.Context.resource_control_context",
    ".kvrpcpb.KvPair.error",
    ".kvrpcpb.GetResponse.error",
    ".kvrpcpb.BatchGetResponse.error",
    ".kvrpcpb.ScanResponse.error",
    ".kvrpcpb.LockReadResponse.error",
    ".kvrpcpb.LockReadResponse.blocked_by",
    ".tikvpb.BatchCommandsRequest.Request.cmd",
    ".tikvpb.BatchCommandsResponse.Response.cmd",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=protos");
    let files: Vec<String> = PACKAGES.iter().map(|p| format!("{p}.proto")).collect();
    let descriptors = protox::compile(files, ["protos"])?;
    let builder = tonic_prost_build::configure().bytes(".");
    let builder = BOXED.iter().fold(builder, |builder, field| builder.boxed(field));
    builder.compile_fds(descriptors)?;
    Ok(())
}
