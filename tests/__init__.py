"""zray's test suites.

Unit and model tests:
    zray/, brokers/, actors/  unit tests that mirror the source tree
    property/       Hypothesis state machines, checked against reference models
    sim/            deterministic simulation on a virtual clock and a seeded network

End-to-end tests, which use only public names and the adapter probes.py:
    cluster/        real processes on one node
    multinode/      several real nodes on this machine
    compat/         compatibility with programs written for Ray
    chaos/          random kills under load

Other tests with real processes:
    whitebox/       end-to-end tests that need internals
    faults/         injected system call failures, full disks and corrupted files
    netns/          network partitions in network namespaces
    differential/   random programs and a corpus of ordinary code, compared with plain Python
    smoke/          short programs that run on every supported platform
    clients/        the documented gateway clients in C, Node.js and Python
    demo/           the CartPole demo

Checks of the project:
    house/          style, import layers, packaging, released names and docs
    typing/         the public API under mypy and pyright
    deploy/         the Kubernetes, Slurm, ssh and systemd launchers
    scripts/        the development scripts
    for_workers/    a cheap stand-in for pytest, which workers import with a test's module
    mutants/        known bugs that scripts/mutants injects, each with a test that catches it

The modules in this directory are shared helpers. tiers.py assigns the tests to tiers, knobs.py
shrinks limits, and guarantees.toml lists the tests of each documented guarantee.
Tests poll with waiting.wait_until() instead of sleeping for a fixed time. Benchmarks belong in
scripts/bench.
"""
