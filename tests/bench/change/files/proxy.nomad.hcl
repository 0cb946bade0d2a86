# A Caddy that routes to the site's promoted allocations, and is reloaded when they change.
job "proxy" {
  type = "system"

  group "proxy" {
    update {
      max_parallel = 0
    }

    task "caddy" {
      driver = "raw_exec"

      config {
        command = "/usr/local/bin/caddy"
        args    = ["run", "--config", "local/Caddyfile"]
      }

      env {
        HOME = "${NOMAD_TASK_DIR}"
      }

      template {
        destination = "local/Caddyfile"
        data        = <<-END
          {
            admin 127.0.0.1:8097
          }
          :8098 {
            reverse_proxy {{ range nomadService "live.site" }}{{ .Address }}:{{ .Port }} {{ end }}{
              lb_try_duration 5s
            }
          }
        END

        splay       = "0s"
        change_mode = "script"
        change_script {
          command = "/usr/local/bin/caddy"
          args    = ["reload", "--config", "local/Caddyfile"]
        }

        wait {
          min = "100ms"
          max = "400ms"
        }
      }
    }
  }
}
