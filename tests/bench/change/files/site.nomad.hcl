# The site as a canary deployment. It is healthy once its check has passed for `watch`, and has failed at its first exit.
variable "watch" {
  type = string
}

variable "directory" {
  type = string
}

job "site" {
  group "site" {
    shutdown_delay = "2s"

    update {
      canary            = 1
      auto_promote      = true
      auto_revert       = true
      min_healthy_time  = var.watch
      progress_deadline = "0s" # otherwise it retries a failed canary for 10 minutes
    }

    restart {
      attempts = 0
      mode     = "fail"
    }

    network {
      port "http" {}
    }

    service {
      name        = "site"
      provider    = "nomad"
      port        = "http"
      tags        = ["live"]
      canary_tags = ["canary"]

      check {
        type     = "http"
        path     = "/version"
        interval = "1s"
        timeout  = "1s"
      }
    }

    task "gunicorn" {
      driver = "raw_exec"

      config {
        command = "/usr/bin/python3"
        args    = ["${var.directory}/app/serve.py"]
      }

      env {
        PORT = "${NOMAD_PORT_http}"
      }

      resources {
        memory = 1024
      }
    }
  }
}
