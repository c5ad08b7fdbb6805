//! What follows a finished operation: the next one of the same cluster.

use anyhow::Result;

use super::Fleet;
use super::fleet_file::NodeEntry;
use super::ports::Port;
use super::postgres::Server;

impl Fleet {
    /// Describes the cluster as it is after `finish`, and new nodes of this version on the hosts that it left. The
    /// fleet file has to be applied.
    pub fn describe_next(&mut self, version: &str) -> Result<()> {
        let bin_dir = self.base.binaries.postgres(version)?;
        let file = &mut self.file;
        let left = std::mem::replace(&mut file.old, std::mem::take(&mut file.new));
        (file.old_version, file.old_bin_dir) = (file.new_version, file.new_bin_dir.clone());
        file.seed_bin_dir.clone_from(&file.old_bin_dir);
        (file.new_version, file.new_bin_dir) = (version.parse()?, bin_dir.to_string_lossy().into_owned());
        // Its servers are those of the first operation.
        file.balancers.clear();
        self.old.options.version = file.old_version.to_string();
        self.old.nodes = std::mem::take(&mut self.new);
        for NodeEntry { host, address, .. } in left {
            let port = Port::reserve()?;
            let name = format!("{host}-v{version}");
            let directory = self.base.make_dir(format!("{host}/{name}"))?;
            let server = Server {
                name,
                bin_dir: bin_dir.clone(),
                data_dir: directory.join(version),
                socket_dir: directory,
                address,
                port: port.number,
                superuser: self.old.primary().superuser,
            };
            self.file.new.push(NodeEntry {
                name: server.name.clone(),
                host,
                address: server.address.clone(),
                port: server.port,
                socket_dir: server.socket_dir.to_string_lossy().into_owned(),
                data_dir: server.data_dir.to_string_lossy().into_owned(),
                seed_dir: self.seed(&server).data_dir.to_string_lossy().into_owned(),
                ..NodeEntry::default()
            });
            self.new.push(server);
            self.ports.push(port);
        }
        Ok(())
    }
}
