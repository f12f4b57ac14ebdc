# Runs trilogue on your own machines with `ray up`. See docs/operations.md, "Where it runs".
cluster_name: trilogue

provider:
  type: local # existing machines with persistent disks. In a cloud, give each node a disk that outlives it
  head_ip: 10.0.0.1
  worker_ips: [10.0.0.2, 10.0.0.3]
auth:
  ssh_user: ubuntu
  ssh_private_key: ~/.ssh/id_ed25519

file_mounts:
  ~/trilogue-0.4.0-py3-none-any.whl: dist/trilogue-0.4.0-py3-none-any.whl # from `pip wheel --no-deps -w dist .`
setup_commands:
  - test -x ~/trilogue/bin/python || python3 -m venv ~/trilogue
  - ~/trilogue/bin/pip install --force-reinstall --no-deps ~/trilogue-0.4.0-py3-none-any.whl
  - ~/trilogue/bin/pip install ~/trilogue-0.4.0-py3-none-any.whl "ray[default]==2.61.0"
  - sudo install -d -o $USER -m 700 /var/lib/trilogue

# By default Ray runs its workers at niceness 15, where any busy program starves them, and they are killed
# first when any program exhausts the machine's memory.
head_start_ray_commands:
  - ~/trilogue/bin/ray stop
  - ulimit -n 65536; RAY_worker_niceness=0 RAY_memory_monitor_refresh_ms=0 RAY_worker_oom_score_adjustment=0 ~/trilogue/bin/ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - ~/trilogue/bin/ray stop
  - ulimit -n 65536; RAY_worker_niceness=0 RAY_memory_monitor_refresh_ms=0 RAY_worker_oom_score_adjustment=0 ~/trilogue/bin/ray start --address=$RAY_HEAD_IP:6379
