//! Measures the cost of a container: `cargo run --release -p skep-runtime --example spawn-cost [rounds]`, as root.
//!
//! Prints the duration of each step, the processor time of the host (which should be idle otherwise), and the memory of
//! an idle shim. First build the shim: `cargo build --profile dist -p skep-runtime --bins`.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use procfs::CurrentSI as _;
use skep_runtime::{Config, ContainerSpec, Runtime};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let rounds: u32 = std::env::args().nth(1).map_or(Ok(50), |text| text.parse())?;
    let name = format!("skep-cost-{}", std::process::id());
    let root = std::env::temp_dir().join(&name);
    let layer = root.join("layer");
    fs::create_dir_all(layer.join("bin"))?;
    fs::copy("/usr/bin/busybox", layer.join("bin/true"))?;
    fs::copy("/usr/bin/busybox", layer.join("bin/sleep"))?;
    let config = Config {
        run_dir: Path::new("/dev/shm").join(&name),
        state_dir: root.join("state"),
        shim_exe: supervisor()?,
        cgroup_parent: name,
        reserve: skep_runtime::Reserve::default(),
        device_descriptions: Vec::new(),
        users: None,
        selinux: false,
        answer_timeout: skep_runtime::ANSWER_TIMEOUT,
    };
    let runtime = Runtime::new(config.clone())?;
    let result = measure(&runtime, &config, &layer, rounds).await;
    for id in runtime.list().await? {
        runtime.remove(&id).await?;
    }
    fs::remove_dir_all(&root)?;
    fs::remove_dir_all(&config.run_dir)?;
    result
}

async fn measure(runtime: &Runtime, config: &Config, layer: &Path, rounds: u32) -> Result<()> {
    let mut out = io::stdout().lock();
    let spec = |id: String, args: &[&str]| {
        ContainerSpec::new(id, vec![layer.to_owned()], args.iter().map(ToString::to_string).collect())
    };
    let mut steps = [Duration::ZERO; 4];
    let mut slowest = Duration::ZERO;
    let before = processor_time()?;
    for round in 0..rounds {
        let spec = spec(format!("c{round}"), &["/bin/true"]);
        let mut clock = Instant::now();
        let mut lap = |step: &mut Duration| {
            let spent = clock.elapsed();
            *step += spent;
            clock = Instant::now();
            spent
        };
        runtime.create(&spec).await?;
        let create = lap(&mut steps[0]);
        runtime.start(&spec.id).await?;
        slowest = slowest.max(create + lap(&mut steps[1]));
        runtime.wait(&spec.id).await?;
        lap(&mut steps[2]);
        runtime.remove(&spec.id).await?;
        lap(&mut steps[3]);
    }
    let spent = processor_time()?.saturating_sub(before);
    let each = |total: Duration| total.as_secs_f64() * 1000.0 / f64::from(rounds);
    writeln!(
        out,
        "create {:.2} ms, start {:.2} ms, wait {:.2} ms, remove {:.2} ms",
        each(steps[0]),
        each(steps[1]),
        each(steps[2]),
        each(steps[3])
    )?;
    writeln!(
        out,
        "create to start {:.2} ms (slowest {:.2} ms)",
        each(steps[0] + steps[1]),
        slowest.as_secs_f64() * 1000.0
    )?;
    writeln!(out, "processor time of a whole life {:.2} ms of one core", each(spent))?;

    let count = 20;
    for n in 0..count {
        let spec = spec(format!("idle{n}"), &["/bin/sleep", "1000"]);
        runtime.create(&spec).await?;
        runtime.start(&spec.id).await?;
    }
    let mut total = 0;
    for n in 0..count {
        total += proportional_kb(&config.run_dir.join(format!("idle{n}/shim.json")))?;
    }
    writeln!(out, "idle supervisor, {count} at once: {} KiB proportional", total / count)?;
    Ok(())
}

/// Processor time of the whole host, because the shims' time is not charged to this process.
fn processor_time() -> Result<Duration> {
    let time = procfs::KernelStats::current()?.total;
    let interrupts = time.irq_duration().unwrap_or_default() + time.softirq_duration().unwrap_or_default();
    Ok(time.user_duration() + time.nice_duration() + time.system_duration() + interrupts)
}

fn proportional_kb(file: &Path) -> Result<u64> {
    let text = fs::read_to_string(file)?;
    let value: serde_json::Value = serde_json::from_str(text.lines().last().ok_or("an empty file")?)?;
    let shim = procfs::process::Process::new(serde_json::from_value(value["pid"].clone())?)?;
    let rollup = shim.smaps_rollup()?.memory_map_rollup;
    Ok(rollup.iter().find_map(|all| all.extension.map.get("Pss")).ok_or("no Pss")? / 1024)
}

/// The shim's binary, which is next to the directory of examples.
fn supervisor() -> Result<PathBuf> {
    let own = std::env::current_exe()?;
    let path = own.parent().and_then(Path::parent).ok_or("no target directory")?.join("skep-shim-test");
    if path.exists() {
        Ok(path)
    } else {
        Err(format!("{} is missing: cargo build -p skep-runtime --bins", path.display()).into())
    }
}
