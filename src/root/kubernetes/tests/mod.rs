mod client;
mod kubeconfigs;
mod server;
