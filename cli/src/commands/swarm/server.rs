//! The server of `skep swarm init ssh://root@SERVER`, and the context that is stored for it.

use anyhow::{Context as _, Result, bail, ensure};
use skep_client::{Client, NodeAddress, SshAddress};
use skep_common::Hinted;

use crate::contexts;
use crate::installer::{BinaryFlags, PreparedMachine, SshLogin};
use crate::ui::output::{line, warning};

/// A checked `ssh://[USER@]HOST[:PORT]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServerAddress {
    url: String,
    /// `USER@HOST`, as for `ssh`.
    pub(super) target: String,
    ssh_options: Vec<String>,
    /// The name of a new context.
    name: String,
}

/// The context for a server.
pub(super) struct ServerContext {
    name: String,
    exists: bool,
}

impl ServerAddress {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let Ok(SshAddress { user, host, port, socket: None }) = SshAddress::parse(text) else {
            bail!("write it like ssh://root@203.0.113.5 or ssh://root@server:2222");
        };
        let name = port.map_or_else(|| host.clone(), |port| format!("{host}-{port}"));
        let name = name.replace(|character: char| !character.is_ascii_alphanumeric() && !"._".contains(character), "-");
        Ok(Self {
            url: text.trim_end_matches('/').to_owned(),
            target: user.map_or_else(|| host.clone(), |user| format!("{user}@{host}")),
            ssh_options: port.iter().map(|port| format!("Port={port}")).collect(),
            name: if contexts::is_valid_name(&name) { name } else { format!("ssh-{name}") },
        })
    }

    /// The context that has this address, or else a new one. Fails if its name is in use.
    pub(super) fn context(&self) -> Result<ServerContext> {
        let (Self { url, name, .. }, all) = (self, contexts::all()?);
        if let Some(found) = all.iter().find(|context| context.host() == url && context.name != contexts::DEFAULT) {
            return Ok(ServerContext { name: found.name.clone(), exists: true });
        }
        let hint = format!("remove it, or choose a name first: skep context create NAME --docker host={url}");
        let in_use = Hinted::new(format!("context {name:?} already exists for a different host"), hint);
        ensure!(all.iter().all(|context| context.name != *name), in_use);
        Ok(ServerContext { name: name.clone(), exists: false })
    }

    /// Installs and starts Skep where that is missing. Fails unless a context can reach the daemon: the installation
    /// may use `sudo`, and a context does not.
    pub(super) async fn prepare(&self, binary: &BinaryFlags) -> Result<PreparedMachine> {
        let login = SshLogin::open(&self.target, &self.ssh_options).await?;
        let hint = "connect as root, or run this on the server (it gives the user root rights) and try again: \
                    sudo groupadd --force docker && sudo usermod --append --groups docker $USER";
        ensure!(login.may_use_socket, Hinted::new("the user is neither root nor in the group docker", hint));
        let machine = PreparedMachine::new(login, binary, "").await?;
        Client::new(NodeAddress::parse(&self.url, None)?).system().version().await.with_context(|| {
            let hint = "if the group docker is newer than the daemon, run there: sudo systemctl restart skep";
            Hinted::new("the daemon runs, but this user can't reach it", hint)
        })?;
        Ok(machine)
    }

    /// Stores the context, and makes it the current one.
    pub(super) fn select(&self, ServerContext { name, exists }: &ServerContext) -> Result<()> {
        if !exists {
            contexts::create(name, "", &self.url, None)?;
        }
        contexts::choose(name)?;
        line(format!("The context {name} is selected. Next: skep stack deploy NAME"))?;
        if contexts::current()? != *name {
            warning("SKEP_HOST, DOCKER_HOST or DOCKER_CONTEXT selects another node: unset it");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_a_server_is_parsed_or_refused() -> Result<()> {
        for (text, target, options, name) in [
            ("ssh://root@192.0.2.1", "root@192.0.2.1", "", "192.0.2.1"),
            ("ssh://shop.example.com:2222/", "shop.example.com", "Port=2222", "shop.example.com-2222"),
            ("ssh://ann@[2001:db8::1]", "ann@2001:db8::1", "", "2001-db8--1"),
            ("ssh://[::1]:22", "::1", "Port=22", "ssh---1-22"),
            ("ssh://default", "default", "", "ssh-default"),
        ] {
            let server = ServerAddress::parse(text)?;
            assert_eq!((&*server.target, &*server.ssh_options.concat(), &*server.name), (target, options, name));
        }
        for text in ["root@h", "tcp://h", "ssh://", "ssh://:22", "ssh://a:b@h", "ssh://h:x", "ssh://h/s"] {
            assert!(ServerAddress::parse(text).is_err(), "{text}");
        }
        Ok(())
    }
}
