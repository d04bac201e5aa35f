# What tests/tests/clusters/engine/tools.rs applies. Another password replaces the secret, as the provider's guide does it.

terraform {
  required_providers {
    docker = { source = "kreuzwerker/docker" }
  }
}

variable "image" {
  type = string
}

variable "password" {
  type = string
}

resource "docker_network" "backend" {
  name   = "backend"
  driver = "overlay"
}

resource "docker_volume" "cache" {
  name = "cache"
}

resource "docker_config" "settings" {
  name = "settings"
  data = base64encode("debug = false")
}

resource "docker_secret" "password" {
  name = "password-${substr(sha256(var.password), 0, 8)}"
  data = base64encode(var.password)

  lifecycle {
    create_before_destroy = true
  }
}

resource "docker_service" "web" {
  name = "web"

  mode {
    replicated {
      replicas = 2
    }
  }

  task_spec {
    container_spec {
      image = var.image
      env   = { MODE = "production" }

      secrets {
        secret_id   = docker_secret.password.id
        secret_name = docker_secret.password.name
        file_name   = "password"
      }

      configs {
        config_id   = docker_config.settings.id
        config_name = docker_config.settings.name
        file_name   = "/settings"
      }

      mounts {
        type   = "volume"
        source = docker_volume.cache.name
        target = "/cache"
      }

      mounts {
        type   = "tmpfs"
        target = "/scratch"

        tmpfs_options {
          size_bytes = 1048576
        }
      }
    }

    resources {
      limits {
        memory_bytes = 67108864
      }
    }

    networks_advanced {
      id = docker_network.backend.id
    }
  }

  # The old tasks still have the old secret when it is removed.
  update_config {
    parallelism = 1
    delay       = "5s"
  }

  endpoint_spec {
    ports {
      target_port    = 80
      published_port = 8080
    }
  }
}

resource "docker_service" "agent" {
  name = "agent"

  mode {
    global = true
  }

  task_spec {
    container_spec {
      image = var.image
    }

    resources {
      reservation {
        memory_bytes = 16777216
      }
    }
  }
}
