services:
  web:
    build: .
    port: 8000
    replicas: 2  # no volume ties them to a host
    domain: ${DOMAIN}  # from .env
    check: /health
    basic_auth: {admin: ADMIN_PASSWORD}  # the application has no login of its own
    max_body: 20M
    secrets: [AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, SECRET_KEY]
    env:
      DOMAIN: ${DOMAIN}
      AWS_ENDPOINT_URL: https://s3.example.org
      AWS_DEFAULT_REGION: us-east-1
      S3_BUCKET: my-uploads
