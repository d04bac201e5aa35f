//! What `--help` adds to clap's texts: the commands in groups, and examples.

use clap::Command;

use crate::ui::missing::needs_linux;
use crate::ui::output;

/// The commands of `skep --help`, the most used first.
pub(crate) const GROUPS: [(&str, &str); 6] = [
    ("Common commands", "status stack service node ps logs exec run images build"),
    ("Cluster", "swarm task route network volume backup secret config ui top stats events notify inspect"),
    ("Access", "token grant quota audit"),
    ("Images", "image pull push login logout tag rmi history save load import search"),
    (
        "Containers",
        "container create start stop restart kill rm cp attach wait port update rename pause unpause diff commit export",
    ),
    ("Installation", "daemon doctor upgrade migrate lab context system info version completion"),
];

/// Command lines with what they do. The help of the command that a line runs shows it.
const EXAMPLES: &[(&str, &str)] = &[
    ("skep status", "Show the problems of the cluster, if there are any"),
    ("skep status --format json", "Print JSON for a monitoring tool. The exit code is 1 if there is a problem"),
    ("skep status web", "Show the health of one service"),
    ("skep stack deploy shop", "Create or update the stack shop from compose.yaml"),
    ("skep stack deploy -c compose.yaml -c production.yaml shop", "Merge two Compose files, and deploy the result"),
    ("skep stack deploy --plan shop", "Only show what would change"),
    ("skep stack diff shop", "Compare compose.yaml with the running stack"),
    ("skep stack config -c compose.yaml -c production.yaml", "Check how two Compose files are merged"),
    ("skep stack ls", "List the stacks and the results of their last deployments"),
    ("skep stack set shop", "List the variables, secrets and configs of a stack"),
    ("skep stack set --env LOG_LEVEL=debug --service web shop", "Set a variable of one service"),
    ("skep stack set --env-reset LOG_LEVEL shop", "Go back to the value in the Compose file"),
    ("skep stack history shop", "Show who deployed what, and whether it succeeded"),
    ("skep stack history --revision 3 shop", "Show the details of revision 3"),
    ("skep stack wait shop", "Wait for the current deployment, for example after --detach"),
    ("skep stack rollback shop", "Go back to the last successful revision"),
    ("skep stack rollback --to 3 shop", "Go back to revision 3"),
    ("skep stack follow shop https://git.example.com/shop.git", "Deploy each commit on the default branch"),
    ("skep stack follow shop", "Resume after a pause, or retry a commit that failed"),
    ("skep stack pause shop", "Stop deploying new commits for now"),
    ("skep stack unfollow shop", "Stop deploying from Git, and keep the stack"),
    ("skep stack ps shop", "Show where the tasks of a stack run"),
    ("skep stack services shop", "Show the replicas and ports of a stack"),
    ("skep stack logs --follow shop", "Follow the logs of all services in a stack"),
    ("skep stack logs --since 1h --grep '(?i)error' shop", "Search the logs of the last hour"),
    ("skep stack rm shop", "Remove a stack, but keep its volumes"),
    ("skep service create --name web --replicas 3 -p 8080:80 nginx", "Run three tasks behind port 8080 of every node"),
    ("skep service create --name shop --label skep.http=shop.example.com nginx", "Serve a host name over HTTPS"),
    ("skep service create --name agent --mode global prom/node-exporter", "Run one task on each node"),
    ("skep service ls --filter name=web", "List the services whose names start with web"),
    ("skep service ls --format '{{.Name}} {{.Replicas}}'", "Print selected fields for a script"),
    ("skep service ps --no-trunc web", "Show the tasks with their full error messages"),
    ("skep service inspect --pretty web", "Show the settings of a service"),
    ("skep service logs --follow --tail 20 web", "Follow the logs of all tasks"),
    (
        "skep service run shop_web -- python manage.py shell",
        "Open a Django shell with the variables and secrets of a service",
    ),
    ("skep service restart web", "Replace all tasks, and keep the image"),
    ("skep service scale web=5 worker=2", "Scale two services"),
    ("skep service update --image nginx:1.29 web", "Roll out a new image"),
    ("skep service update --env-add LEVEL=debug web", "Set an environment variable"),
    ("skep service failures web", "Find out why the tasks of a service crashed"),
    ("skep service history web", "Show who changed what"),
    ("skep service runs --tail 10 report", "Show the recent runs of a job, with ten log lines each"),
    ("skep service rebalance web", "Spread the tasks of one service"),
    ("skep service rebalance --all --dry-run", "Show which tasks of all services would move"),
    ("skep service rollback web", "Go back to the previous revision"),
    ("skep service port-forward db 15432:5432", "Reach the unpublished port 5432 of a database at localhost:15432"),
    ("skep service rm web", "Remove a service and stop its tasks"),
    ("skep task ls --filter desired-state=running", "List the tasks of all services that should be running"),
    ("skep task inspect k3v9x2m7q1ab", "Show a task, with an ID from `skep task ls`"),
    ("skep task logs --tail 20 k3v9x2m7q1ab", "Show the last log lines of a task, with an ID from `skep task ls`"),
    ("skep node add root@192.0.2.11 root@192.0.2.12", "Install Skep on two machines, and add them as workers"),
    ("skep node add --manager root@192.0.2.13", "Add a manager"),
    ("skep node ls --filter role=manager", "List the managers"),
    ("skep node inspect --pretty node2", "Show the state and resources of a node"),
    ("skep node ps node2", "Show the tasks of a node"),
    ("skep node paths", "Check that the nodes can reach each other"),
    ("skep node update --label-add zone=a node2", "Set a label for placement constraints"),
    ("skep node update --availability active node2", "Let a drained node run tasks again"),
    ("skep node drain --wait node2", "Move the tasks away before maintenance"),
    ("skep node drain --wait --move-volumes node2", "Also move the tasks that have volumes on the node"),
    ("skep node promote node2 node3", "Promote two workers to managers"),
    ("skep node rm node2", "Remove a node that has left or is down"),
    ("skep ps --all", "List the containers of this node, including stopped ones"),
    ("skep logs --follow --since 10m db", "Follow a container's log, starting ten minutes ago"),
    ("skep exec -it web sh", "Open a shell in a container, or in a service's first task"),
    ("skep exec web.2 env", "Run a command in the second task of a service"),
    ("skep run --rm -it alpine sh", "Open a shell in a temporary container"),
    ("skep run -d --name db -v data:/data redis", "Run a container with a volume in the background"),
    ("skep images nginx", "List the images of one repository"),
    ("skep build -t registry.example.org/shop:1.2 .", "Build the Dockerfile in this directory"),
    ("skep swarm init ssh://root@192.0.2.10", "Install Skep on a server, create a cluster there, and connect to it"),
    ("skep swarm init --advertise-addr 192.0.2.10", "Create a cluster with this node as its manager"),
    ("skep swarm join-token worker", "Print the command that adds a worker"),
    (
        "skep swarm join --token SWMTKN-1-... 192.0.2.10:2377",
        "Join a cluster, with the token from `skep swarm join-token`",
    ),
    ("skep swarm update --disconnected-timeout 5m", "Give a stopped daemon five minutes before its tasks are replaced"),
    ("skep swarm restore s3://backups/shop", "Restore a lost cluster on this node"),
    ("skep swarm follow", "On an old manager that came back: join the restored swarm"),
    ("skep route ls", "Check the certificates of all host names"),
    ("skep route ca", "Print the certificate, for example to save it for `curl --cacert`"),
    ("skep route renew shop.example.com", "Retry a certificate after you have fixed the DNS record"),
    ("skep route settings", "Show the current settings"),
    ("skep route settings --trusted-proxies 10.20.0.0/24", "Accept client addresses from a load balancer"),
    ("skep network create --driver overlay --attachable backend", "Create a network for services and containers"),
    ("skep volume create data", "Create a volume on this node"),
    ("skep volume recover --dry-run shop_db", "Check how old the newest copy of a lost volume is"),
    ("skep volume recover --to node3 shop_db", "Recover the volume on node3"),
    ("skep volume move db node3", "Move a volume, and the services that use it"),
    ("skep volume move --adopt db node3", "Switch to data that you have restored on node3"),
    ("skep volume ls --all", "List the volumes of all nodes"),
    ("skep backup enable -r s3://backups/shop --secret backup", "Back up the cluster and all volumes every night"),
    ("skep backup enable db -r /mnt/backup --schedule '0 * * * *'", "Back up one volume every hour"),
    ("skep backup create", "Back up the cluster and all volumes now"),
    ("skep backup create -r /mnt/backup", "Back up the cluster state once, without volumes"),
    ("skep backup create db -r /mnt/backup", "Back up one volume once"),
    ("skep backup ls", "Show the latest backup of the cluster state and of each volume"),
    ("skep backup ls db", "List the snapshots of a volume"),
    ("skep backup restore db --restart", "Restore the latest snapshot, and restart the services of the volume"),
    ("skep backup restore db --force --snapshot 8f9c7bf2", "Overwrite an unused volume with an older snapshot"),
    ("skep backup restore copy --from db", "Restore the backup of db into the volume copy"),
    ("skep backup disable db", "Remove the backup schedule of one volume"),
    ("skep secret create db_password password.txt", "Store a file as a secret"),
    ("skep secret update db_password new-password.txt", "Rotate a secret, and update the services that use it"),
    ("skep config create site site.conf", "Store a file as a config"),
    ("skep config update site site.conf", "Roll out a changed file to the services that use it"),
    ("skep ui", "Open the dashboard from your own machine"),
    ("skep ui --publish dashboard.example.com", "Publish the dashboard for your team"),
    ("skep top", "Watch the resource usage of the cluster"),
    ("skep stats --by node --no-stream", "Print the current usage of each node"),
    ("skep stats --history=memory --since 24h", "Show the memory usage of each service over the last day"),
    ("skep events --since 1h --filter type=service", "Show the service events of the last hour, and follow new ones"),
    ("skep notify add ops --type ntfy https://ntfy.sh/TOPIC", "Send problems and failed deployments to an ntfy topic"),
    ("skep notify test ops", "Check that messages arrive"),
    ("skep notify ls", "List the targets, with any delivery errors"),
    ("skep notify rm ops", "Stop sending messages to a target"),
    ("skep inspect --format '{{.State.Status}}' db", "Print one field of a container"),
    ("skep token create ci --role deploy --stack shop", "Let a pipeline deploy one stack"),
    ("skep token create ann --role view --logs", "Let a colleague see all stacks and their logs"),
    ("skep token ls", "List the tokens and their permissions"),
    ("skep token revoke ci", "Revoke the token named ci"),
    ("skep token whoami", "Show the permissions of the token in SKEP_TOKEN"),
    ("skep grant add shop --network proxy --port 25", "Let the stack shop join the network proxy and publish port 25"),
    ("skep grant rm shop --port 25", "Remove the grant for port 25"),
    ("skep grant ls", "List the grants of all stacks"),
    ("skep quota set shop --memory 4G --tasks 50", "Limit the stack shop to 4 GiB of memory and 50 tasks"),
    ("skep quota set shop --tasks unlimited --memory default", "Remove one quota, and reset another to its default"),
    ("skep quota ls shop", "Show the quotas and current usage of a stack"),
    ("skep audit --stack shop --since 24h", "Show who changed a stack in the last day"),
    ("skep audit --actor ci --refused", "Show the denied requests of the token ci"),
    ("skep pull nginx:1.29", "Download an image from Docker Hub"),
    ("skep push registry.example.org/shop:1.2", "Upload an image to your registry"),
    ("skep login --username alice registry.example.org", "Log in, with a prompt for the password"),
    ("skep cp db:/data/dump.rdb .", "Copy a file out of a container"),
    ("skep daemon --log-level debug", "Run the daemon in the foreground, with detailed logs"),
    ("skep doctor", "Check the kernel and the network of this machine"),
    ("skep upgrade --plan", "Show which nodes run a different binary than this one"),
    ("skep upgrade --to ./skep", "Upgrade all nodes to a binary that you have downloaded"),
    ("skep migrate --check", "Show what would be migrated, without changing anything"),
    ("skep migrate", "Migrate a single-node swarm, after you have stopped Docker"),
    ("skep lab up --nodes 3", "Start a cluster of three nodes on this machine"),
    ("skep lab status", "Show the nodes of the default lab"),
    ("skep lab exec n1 -- skep node ls", "Run a Skep command on the node n1"),
    ("skep lab kill n3", "Cut the power of n3"),
    ("skep lab restart n3", "Start n3 again"),
    ("skep lab partition n1,n2 n3", "Separate n3 from n1 and n2"),
    ("skep lab fill n2", "Fill the disk of n2"),
    ("skep lab hang n2", "Block all writes to the disk of n2"),
    ("skep lab link n1 n2 --delay 20ms --loss 1", "Add 20 ms of latency and 1% packet loss"),
    ("skep lab throttle n1 --cpu 5", "Limit the daemon of n1 to 5% of a CPU"),
    ("skep lab heal", "Reconnect all machines"),
    ("skep lab down", "Remove the default lab"),
    ("skep lab demo", "Watch a guided demonstration"),
    (
        "skep context create prod --docker host=ssh://root@192.0.2.10",
        "Save a connection, for use with `skep --context prod`",
    ),
    ("skep context use prod", "Send all further commands to prod"),
    ("skep completion bash", "To use the script, add to ~/.bashrc: source <(skep completion bash)"),
];

/// The width of clap's help in a pipe.
const WIDTH: usize = 100;

/// Adds the groups and the examples to the definition of `skep`.
pub(crate) fn attach(skep: Command) -> Command {
    let header = skep.get_styles().get_header();
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}{header}Options:{header:#}\n{{options}}\n\n\
         `skep COMMAND --help` shows the options of a command, and examples.",
        groups(&skep)
    );
    skep.help_template(template).mut_subcommands(|command| with_examples(command, "skep"))
}

/// The examples of a command such as `skep service ls`, as lines for a shell.
pub(crate) fn examples(path: &str) -> Vec<String> {
    let is_own = |line: &str| line.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '));
    EXAMPLES.iter().filter(|(line, _)| is_own(line)).map(|(line, purpose)| format!("# {purpose}\n{line}")).collect()
}

fn groups(skep: &Command) -> String {
    let (header, literal) = (skep.get_styles().get_header(), skep.get_styles().get_literal());
    let names = GROUPS.iter().flat_map(|(_, names)| names.split(' '));
    let name_width = names.map(str::len).max().unwrap_or(0);
    let indent = " ".repeat(name_width + 4);
    let about_width = output::terminal_width().unwrap_or(WIDTH).saturating_sub(indent.len());
    let mut text = String::new();
    for (title, names) in GROUPS {
        text += &format!("{header}{title}:{header:#}\n");
        for name in names.split(' ').filter(|name| !needs_linux(name)) {
            let about = skep.find_subcommand(name).and_then(Command::get_about).map(ToString::to_string);
            let about = textwrap::wrap(&about.unwrap_or_default(), about_width).join(&format!("\n{indent}"));
            text += &format!("  {literal}{name:name_width$}{literal:#}  {about}\n");
        }
        text.push('\n');
    }
    text
}

fn with_examples(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    if command.has_subcommands() {
        return command.mut_subcommands(|command| with_examples(command, &path));
    }
    let examples = examples(&path).join("\n\n");
    if examples.is_empty() {
        return command;
    }
    let header = *command.get_styles().get_header();
    command.after_help(format!("{header}Examples:{header:#}\n{}", textwrap::indent(&examples, "  ")))
}

#[cfg(test)]
mod tests {
    use skep_model::binary::BinaryVersion;

    use super::*;
    use crate::command_line::{definition, parse};

    #[test]
    fn each_command_is_in_one_group() {
        let skep = definition(&BinaryVersion::default());
        let mut visible: Vec<&str> =
            skep.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        grouped.retain(|name| !needs_linux(name));
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn examples_are_valid_and_fit_on_a_narrow_terminal() {
        for (line, purpose) in EXAMPLES.iter().filter(|(line, _)| !line.split(' ').any(needs_linux)) {
            let error = parse(&BinaryVersion::default(), shlex::split(line).unwrap_or_default())
                .err()
                .map(|error| error.to_string());
            assert_eq!(error, None, "{line}");
            assert!(line.len() <= 78 && purpose.len() <= 76, "{line}");
        }
    }

    #[test]
    fn each_common_command_has_an_example() {
        for name in GROUPS[0].1.split(' ') {
            assert!(!examples(&format!("skep {name}")).is_empty(), "{name}");
        }
    }
}
