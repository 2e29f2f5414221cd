//! Integration tests of the placement driver. Golden files are in `tests/golden`.

mod etcdctl;
mod golden;
mod group;
mod grpc;
mod locality;
mod scale;
mod simulation;
