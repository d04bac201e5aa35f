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
    ("skep status", "Show what needs attention"),
    ("skep status --format json", "Give all conditions to a monitor; the exit code is 1 if something is wrong"),
    ("skep status web", "Explain the state of a service"),
    ("skep stack deploy -c compose.yml shop", "Create or update the stack shop"),
    ("skep stack deploy -c compose.yml --plan shop", "Only show what would change"),
    ("skep stack diff -c compose.yml shop", "Compare a file with what runs"),
    ("skep notify add ops --type ntfy https://ntfy.sh/TOPIC", "Send problems and failed deployments to a channel"),
    ("skep notify test ops", "Check that messages arrive"),
    ("skep notify ls", "List the targets, and why deliveries fail"),
    ("skep notify rm ops", "Send no more messages to a target"),
    ("skep token create ci --role deploy --stack shop", "Let a pipeline deploy one stack"),
    ("skep token create ann --role view --logs", "Let a colleague see all stacks and their logs"),
    ("skep token ls", "List the tokens and their rights"),
    ("skep token revoke ci", "End a token and its open streams"),
    ("skep token whoami", "Show the rights of SKEP_TOKEN"),
    ("skep grant add shop --network proxy --port 25", "Let the tokens of shop use a network and a port"),
    ("skep grant rm shop --port 25", "Take a grant back"),
    ("skep grant ls", "List the grants of all stacks"),
    ("skep quota set shop --memory 4G --tasks 50", "Limit the stack shop"),
    ("skep quota set shop --tasks unlimited --memory default", "Lift one quota, and reset another"),
    ("skep quota ls shop", "Show the quotas of shop, and their use"),
    ("skep audit --stack shop --since 24h", "Show who has changed a stack in the last day"),
    ("skep stack ls", "List the stacks and their last results"),
    ("skep stack history shop", "Show who deployed what, and how it ended"),
    ("skep stack wait shop", "Exit with the result of the deployment in progress"),
    ("skep stack rollback --to 3 shop", "Deploy the content of revision 3 again"),
    ("skep stack ps shop", "Show where the tasks of a stack run"),
    ("skep stack services shop", "Show the replicas and ports of a stack"),
    ("skep stack logs --follow shop", "Follow the logs of all its services"),
    ("skep stack rm shop", "Remove a stack; its volumes stay"),
    ("skep service create --name web --replicas 3 -p 8080:80 nginx", "Run three tasks behind port 8080 of every node"),
    ("skep service create --name agent --mode global prom/node-exporter", "Run one task on each node"),
    ("skep service ls --filter name=web", "List the services whose names start with web"),
    ("skep service ls --format '{{.Name}} {{.Replicas}}'", "Print chosen fields for a script"),
    ("skep service ps --no-trunc web", "Show the tasks with their complete errors"),
    ("skep service inspect --pretty web", "Show the settings of a service"),
    ("skep service logs --follow --tail 20 web", "Follow the logs of all tasks"),
    ("skep service run shop_web -- python manage.py shell", "Open a shell with the service's settings, in a new task"),
    ("skep service restart web", "Replace the tasks, with the same image"),
    ("skep service scale web=5 worker=2", "Change the replicas of two services"),
    ("skep service update --image nginx:1.29 web", "Replace the tasks one after the other"),
    ("skep service update --env-add LEVEL=debug web", "Set a variable"),
    ("skep service failures web", "Show why its tasks have crashed"),
    ("skep service history web", "Show who changed what"),
    ("skep service rollback web", "Return to the previous specification"),
    ("skep service port-forward db 15432:5432", "Reach a port that is not published, at localhost:15432"),
    ("skep service rm web", "Remove a service and stop its tasks"),
    ("skep node add root@192.0.2.11 root@192.0.2.12", "Install Skep over SSH, and join the machines as workers"),
    ("skep node ls --filter role=manager", "List the managers"),
    ("skep node ps node2", "Show the tasks of a node"),
    ("skep node update --label-add zone=a node2", "Set a label for placement constraints"),
    ("skep node drain --wait node2", "Move the tasks away before maintenance"),
    ("skep node drain --wait --move-volumes node2", "The same for tasks that have volumes there"),
    ("skep node promote node2 node3", "Make two workers managers"),
    ("skep node rm node2", "Remove a node that has left or is down"),
    ("skep ps --all", "List the containers of this node, also stopped ones"),
    ("skep logs --follow --since 10m db", "Follow a container's log, starting ten minutes ago"),
    ("skep exec -it web sh", "Open a shell in a container, or in a service's first task"),
    ("skep exec web.2 env", "Run a command in the second task of a service"),
    ("skep run --rm -it alpine sh", "Open a shell in a container that is removed afterwards"),
    ("skep run -d --name db -v data:/data redis", "Run a container with a volume in the background"),
    ("skep images nginx", "List the images of one repository"),
    ("skep build -t registry.example.org/shop:1.2 .", "Build the Dockerfile in this directory"),
    ("skep swarm init ssh://root@192.0.2.10", "Install Skep on a server, start a cluster there, and use it from here"),
    ("skep swarm init --advertise-addr 192.0.2.10", "Start a cluster with this node as its manager"),
    ("skep swarm join-token worker", "Print the command that joins a worker"),
    ("skep swarm join --token SWMTKN-1-... 192.0.2.10:2377", "Join the cluster of a manager"),
    ("skep swarm restore s3://backups/shop", "Bring a lost cluster back on this node"),
    ("skep backup enable -r s3://backups/shop --secret backup", "Back up the cluster and all volumes each night"),
    ("skep backup enable db -r /mnt/backup --schedule '0 * * * *'", "Back up one volume each hour"),
    ("skep backup create", "Back up the cluster and all volumes now"),
    ("skep backup create -r /mnt/backup", "Save the state of the cluster once, without volumes"),
    ("skep backup create db -r /mnt/backup", "Back up one volume once"),
    ("skep backup ls db", "List the snapshots of a volume"),
    ("skep backup restore db --force --snapshot 8f9c7bf2", "Replace the content of a volume"),
    ("skep backup restore copy --from db", "Restore into another volume"),
    ("skep backup disable db", "End the own schedule of a volume"),
    ("skep network create --driver overlay --attachable backend", "Create a network for services and containers"),
    ("skep volume create data", "Create a volume on this node"),
    ("skep volume move db node3", "Move a volume, and the services that use it"),
    ("skep volume move --adopt db node3", "Use the data that was restored there"),
    ("skep volume ls --all", "List the volumes of all nodes"),
    ("skep secret create db_password password.txt", "Store a file as a secret"),
    ("skep config create site site.conf", "Store a file as a config"),
    ("skep top", "Show what the cluster's containers use"),
    ("skep events --since 1h --filter type=service", "Show what has happened to services, and follow"),
    ("skep inspect --format '{{.State.Status}}' db", "Print one field of a container"),
    ("skep pull nginx:1.29", "Download an image from Docker Hub"),
    ("skep push registry.example.org/shop:1.2", "Upload an image to the registry in its name"),
    ("skep login --username alice registry.example.org", "Ask for the password, and store it"),
    ("skep cp db:/data/dump.rdb .", "Copy a file out of a container"),
    ("skep migrate --check", "Only report what would be taken over"),
    ("skep lab up --nodes 3", "Start a cluster of three nodes on this machine"),
    ("skep context create prod --docker host=ssh://root@192.0.2.10", "Name a node, for `skep --context prod`"),
    ("skep completion bash", "Print the script; in ~/.bashrc: source <(skep completion bash)"),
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
