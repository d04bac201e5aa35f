"""Measures how many wrong decisions the simulator notices. `make mutants` calls it.

usage: mutants.py COUNT SAMPLE_SEED

cargo-mutants lists small changes of the deciding code, and this script draws a random sample. One build holds all of them: each
mutated function begins with a copy of its changed body, which runs if SKEP_MUTANT has the mutant's number. The sources are changed
in place for that build, and restored afterwards. A mutant is caught if a script has another output, or a seed breaks a promise.
"""

import json
import os
import random
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# The planner's core, standby copies, and their leases.
FILES = [
    *(f"manager/plan/src/orchestrate/{name}.rs" for name in "budget effects intent restart rollout scale settle step".split()),
    "manager/plan/src/retire/deregistration.rs",
    "manager/domain/src/crash_loop.rs",
    "manager/domain/src/verification.rs",
    "manager/state/src/health.rs",
    "manager/plan/src/standby/*.rs",
    "manager/domain/src/volumes/pair.rs",
    "worker/lifecycle/src/standby.rs",
]
SEEDS = 3000
# Most mutants are caught by the first seeds.
BATCH = 150
# In seconds, for a script or a batch. A mutant that loops for ever is caught, too.
TIMEOUT = 300
MIN_CAUGHT = 0.9

CARGO = os.environ.get("CARGO", "cargo")
OUT = Path("target/mutants")
SIMULATOR = OUT / "skep-sim"
SWITCH = """
fn is_mutant(number: usize) -> bool {
    static ACTIVE: std::sync::LazyLock<Option<usize>> =
        std::sync::LazyLock::new(|| std::env::var("SKEP_MUTANT").ok()?.parse().ok());
    *ACTIVE == Some(number)
}
"""


def list_mutants():
    """All mutants inside of functions, each with its number."""
    command = ["scripts/setup.sh", "run", "cargo-mutants", "mutants", "--workspace", "--list", "--json"]
    listed = json.loads(subprocess.check_output(command + [f"--file={name}" for name in FILES]))
    # Two bodies of a function that returns `impl Trait` would have different types.
    usable = [mutant for mutant in listed if mutant["function"] and "impl" not in mutant["function"]["return_type"]]
    return [dict(mutant, number=number) for number, mutant in enumerate(usable)]


def offset(source, position):
    lines = source.splitlines(keepends=True)
    return sum(map(len, lines[: position["line"] - 1])) + position["column"] - 1


def body_of(source, mutant):
    """The offsets of the braces around the body of a mutant's function."""
    span = mutant["function"]["span"]
    start, end = offset(source, span["start"]), offset(source, span["end"])
    signature = re.compile(r"\bfn \w+[<(].*? \{\n", re.DOTALL).search(source, start, end)
    return signature.end() - 2, end


def branch(source, mutant):
    """The changed body behind its switch, between two markers."""
    first, last = body_of(source, mutant)
    start, end = offset(source, mutant["span"]["start"]), offset(source, mutant["span"]["end"])
    body = source[first:start] + mutant["replacement"] + source[end:last]
    return f"\n// mutant {mutant['number']}\nif is_mutant({mutant['number']}) {{ return {body}; }}\n// mutant none\n"


def insert(originals, mutants):
    for name, source in originals.items():
        branches = defaultdict(str)
        for mutant in mutants:
            if mutant["file"] == name:
                branches[body_of(source, mutant)[0] + 1] += branch(source, mutant)
        for at in sorted(branches, reverse=True):
            source = source[:at] + branches[at] + source[at:]
        source += SWITCH if branches else ""
        if source != Path(name).read_text():
            Path(name).write_text(source)


def cargo(*arguments):
    """Runs cargo for the simulator, and returns its messages."""
    command = [CARGO, *arguments, "--locked", "--package=skep-sim", "--message-format=json"]
    return [json.loads(line) for line in subprocess.run(command, stdout=subprocess.PIPE).stdout.splitlines()]


def uncompilable():
    """The numbers of the inserted mutants that have errors. Those of dependent crates show only in the next call."""
    numbers = set()
    for message in (line["message"] for line in cargo("check") if line["reason"] == "compiler-message"):
        if message["level"] != "error":
            continue
        blamed = set()
        for span in (span for span in message["spans"] if Path(span["file_name"]).exists()):
            before = Path(span["file_name"]).read_text().splitlines()[: span["line_start"]]
            markers = [line.split()[-1] for line in before if line.startswith("// mutant ")]
            blamed.update(int(marker) for marker in markers[-1:] if marker != "none")
        if not blamed:
            sys.exit(f"no mutant explains this error:\n{message['rendered']}")
        numbers |= blamed
    return numbers


def build(candidates, count):
    """Builds the simulator with the first `count` candidates that compile, and returns these."""
    originals = {mutant["file"]: Path(mutant["file"]).read_text() for mutant in candidates}
    try:
        # About one in five does not compile, for example because a type has no default.
        mutants = candidates[: 2 * count]
        insert(originals, mutants)
        while broken := uncompilable():
            mutants = [mutant for mutant in mutants if mutant["number"] not in broken]
            insert(originals, mutants)
        built = [line["executable"] for line in cargo("build", "--profile=simulation") if line.get("executable")]
        OUT.mkdir(parents=True, exist_ok=True)
        shutil.copy(built[-1], SIMULATOR)
    finally:
        insert(originals, [])
    return mutants[:count]


def simulate(number, *arguments):
    environment = dict(os.environ, SKEP_MUTANT=str(number))
    try:
        return subprocess.run([SIMULATOR, *arguments], env=environment, capture_output=True, text=True, timeout=TIMEOUT).stdout
    except subprocess.TimeoutExpired:
        return ""


def first_failure(number):
    """What catches a mutant. None: nothing does."""
    for script in sorted(Path("manager/sim/scripts").iterdir()):
        if simulate(number, "--compare", script) != script.read_text():
            return f"script {script.stem}"
    for start in range(0, SEEDS, BATCH):
        output = simulate(number, "--threads=1", "--no-shrink", f"{start}..{start + BATCH}")
        if ": 0 failed" not in output:
            violation = re.search(r"^# (\S+) in \d+ seeds", output, re.MULTILINE)
            return f"seeds from {start}: {violation[1] if violation else 'no result'}"
    return None


def main(count, sample_seed):
    candidates = list_mutants()
    random.Random(sample_seed).shuffle(candidates)
    mutants = build(candidates, count)
    if failure := first_failure(None):
        sys.exit(f"the simulator fails without a mutant: {failure}")
    caught = 0
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for mutant, failure in zip(mutants, pool.map(first_failure, (mutant["number"] for mutant in mutants))):
            caught += failure is not None
            print(f"{mutant['number']:4} {mutant['name']}\n     {failure or 'MISSED'}", flush=True)
    print(f"caught {caught} of {len(mutants)} mutants, drawn from {len(candidates)} with seed {sample_seed}")
    print(f"to study one: SKEP_MUTANT=NUMBER {SIMULATOR} --trace SCRIPT")
    return caught >= MIN_CAUGHT * len(mutants)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    sys.exit(0 if main(int(sys.argv[1]), int(sys.argv[2])) else 1)
