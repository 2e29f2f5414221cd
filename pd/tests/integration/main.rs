//! Integration tests of the placement driver. Golden files are in `tests/golden`.

mod etcdctl;
mod golden;
mod group;
mod grpc;
mod scale;
mod simulation;
