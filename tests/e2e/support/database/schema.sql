-- What a backup must restore. The superuser runs it in a database that has the extensions vector, citext and cube.
CREATE ROLE "Report's reader" LOGIN PASSWORD 'secret' CONNECTION LIMIT 3;
GRANT "Report's reader" TO app;
CREATE SCHEMA geo;
CREATE EXTENSION earthdistance SCHEMA geo; -- requires cube, in another schema

SET ROLE app;
CREATE SCHEMA shop;
COMMENT ON SCHEMA shop IS 'the tables';
ALTER DEFAULT PRIVILEGES IN SCHEMA shop GRANT SELECT ON TABLES TO "Report's reader";
CREATE TYPE shop.state AS ENUM ('open', 'paid');
CREATE TABLE shop.items (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, name citext UNIQUE, embedding vector(3), box cube);
INSERT INTO shop.items (name, embedding, box) SELECT 'Größe ' || n, ARRAY[n, 1, 2], cube(n) FROM generate_series(1, 100) AS n;
CREATE INDEX ON shop.items USING hnsw (embedding vector_l2_ops);
CREATE TABLE shop.orders (item int REFERENCES shop.items, state shop.state) PARTITION BY LIST (state);
CREATE TABLE shop.all_orders PARTITION OF shop.orders DEFAULT;
INSERT INTO shop.orders VALUES (1, 'open'), (2, 'paid');
ALTER TABLE shop.all_orders ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY paid ON shop.all_orders USING (state = 'paid');
CREATE MATERIALIZED VIEW shop.totals AS SELECT count(*) FROM shop.items;
CREATE FUNCTION shop.keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN OLD; END';
CREATE TRIGGER keep BEFORE UPDATE ON shop.items FOR EACH ROW EXECUTE FUNCTION shop.keep();
-- The filters of the dump and the loader must leave these rows alone.
CREATE TABLE shop.lines (line) AS VALUES
  ('\connect other'), ('CREATE EXTENSION IF NOT EXISTS x WITH SCHEMA public;'), ('-- Name: t; Type: TABLE; Schema: public');
SELECT lo_from_bytea(70000, 'large');
CREATE DATABASE archive TEMPLATE app;
ALTER DATABASE archive SET default_transaction_read_only = on;
CREATE DATABASE swedish TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'sv' IS_TEMPLATE true;
RESET ROLE;

ALTER ROLE "Report's reader" SET shop.banner = E'it''s;\n100%';
ALTER ROLE app SET search_path = '';
