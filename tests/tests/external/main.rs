//! Raftlet with third-party programs: etcd and its clients, Kubernetes, nginx, a browser, packaging tools and mdBook.

mod browser;
mod chart;
mod etcd;
mod etcd_clients;
mod etcd_migration;
mod grpc;
mod manual;
mod netns;
mod nginx;
mod packages;
mod typescript_clients;
