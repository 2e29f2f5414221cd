"""Runs a workload on one SQL server and checks the console of another in Chromium.

Usage: console.py first-visit|profiles|work|afterwards SQL_PORT CONSOLE_URL
"""

import contextlib
import itertools
import os
import random
import re
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pymysql
from playwright.sync_api import expect, sync_playwright

PAGES = ["", "cluster", "tables", "heat", "statements", "sessions", "jobs", "undo", "profiles"]
PICTURES = os.environ.get("CONSOLE_PICTURES")
PORT, SITE = int(sys.argv[2]), sys.argv[3]


def session(*statements):
    cursor = pymysql.connect(host="127.0.0.1", port=PORT, user="root", autocommit=True).cursor()
    for statement in statements:
        cursor.execute(statement)
    return cursor


def log_in(page, user, password):
    """Logs in using only the keyboard."""
    page.goto(SITE)
    expect(page.get_by_label("User")).to_be_focused()
    page.keyboard.type(user)
    page.keyboard.press("Tab")
    page.keyboard.type(password)
    with page.expect_navigation():
        page.keyboard.press("Enter")


def shows(page, name, *patterns):
    for _ in range(60):
        page.goto(SITE + name)
        text = page.locator("main").text_content()
        if all(re.search(pattern, text) for pattern in patterns):
            return
        time.sleep(1)
    sys.exit(f"/{name} does not show {patterns}: {text}")


def picture(page, name):
    if PICTURES:
        page.screenshot(path=f"{PICTURES}/{name}.png")


def shop():
    db = session(
        "CREATE DATABASE shop",
        "USE shop",
        "CREATE TABLE item (id INT PRIMARY KEY, price INT, stock INT)",
        "CREATE TABLE sale (id INT PRIMARY KEY AUTO_INCREMENT, item INT, KEY (item))",
        "CREATE USER admin IDENTIFIED BY 'a', watcher IDENTIFIED BY 'w', clerk IDENTIFIED BY 'c'",
        "CREATE TABLE counter (name VARCHAR(20) PRIMARY KEY, hits INT)",
        "INSERT INTO counter VALUES ('Front Page', 0)",
        "CREATE TABLE dropped (id INT PRIMARY KEY)",
        "GRANT ALL ON *.* TO admin",
        "GRANT PROCESS ON *.* TO watcher",
    )
    with open("shop.item.csv", "w") as file:
        file.writelines(f"{n},{n * 7 % 5000},100\n" for n in range(20000))
    subprocess.run(["rutile", "import", "--server", f"127.0.0.1:{PORT}", "shop.item.csv"], check=True)
    for price in range(5):
        db.execute("SELECT * FROM item WHERE price = %s", price)
    db.execute("ALTER TABLE item ADD INDEX (price)")
    # Span several history intervals: in the first one, the imported keys displace these from the sample.
    seconds, begun = int(os.environ.get("CONSOLE_SECONDS", 45)), time.monotonic()
    # A slow machine takes longer: with fewer writes, the hot key would be merged with its imported neighbours.
    for sales in itertools.count():
        part = min((time.monotonic() - begun) / seconds, sales / 1000)
        if part >= 1:
            break
        item = 14242 if part > 0.3 and random.random() < 0.7 else random.randrange(20000)
        db.execute("SELECT * FROM item WHERE price = %s", random.randrange(5000))
        db.execute("UPDATE item SET stock = stock - 1 WHERE id = %s", item)
        db.execute("INSERT INTO sale (item) VALUES (%s)", item)
        db.execute("UPDATE counter SET hits = hits + 1 WHERE name = 'front page'")
        db.execute("REPLACE INTO dropped VALUES (1)")
        if sales % 10 == 0:
            db.execute("SELECT id FROM item WHERE stock = %s", 7000 + sales)
        time.sleep(0.03)
    db.execute("DROP TABLE dropped")
    db.execute(f"BACKUP DATABASE shop TO 'file://{os.getcwd()}/backups/shop'")
    return db


def open_statement(page, words):
    """Searches the list, and returns the address of the first statement's page."""
    shows(page, "statements")
    page.get_by_role("searchbox").fill(words)
    with page.expect_navigation():
        page.keyboard.press("Enter")
    with page.expect_navigation():
        page.locator(".statement a").first.press("Enter")
    return page.url.removeprefix(SITE)


def statements(page, db):
    shows(page, "statements", r"`price` = \?", "2 plans")
    picture(page, "statements")
    shows(page, "statements?sort=average&search=select+item+where")
    expect(page.locator(".statement").first).to_contain_text("`stock` = ?")
    shows(page, open_statement(page, "select item where price"), r"Current plan[\s\S]*index:price[\s\S]*(Slower|Faster) plan[\s\S]*TableFullScan")
    address = open_statement(page, "select item where stock")
    shows(page, address, r"CREATE INDEX `idx_stock` ON `shop`.`item`", r"stock = 7\d+", r"estimated +actual")
    picture(page, "statement")
    page.locator(".zoom").first.locator("a").last.click()
    expect(page.get_by_role("link", name="Zoom out")).to_be_visible()
    expect(page.locator("main")).to_contain_text("`stock` = ?")
    shows(page, "statements?show=index+advice", "CREATE INDEX `idx_stock`")
    with contextlib.suppress(pymysql.IntegrityError):
        db.execute("INSERT INTO counter VALUES ('Front Page', 1)")
    shows(page, open_statement(page, "insert counter"), "10621Duplicate entry")


def work(page):
    db = shop()
    for user, password, refusal in [("admin", "w", "Access denied"), ("clerk", "c", "PROCESS")]:
        log_in(page, user, password)
        expect(page.get_by_role("alert")).to_contain_text(refusal)
    log_in(page, "admin", "a")
    shows(page, "", "Stores up: 3 of 3", r"Space used[1-9]")
    picture(page, "overview")
    shows(page, "cluster", "Placement driver pd2", r"Leader of \d+ of", r"store \d+, leader", r"Memory of \S+ MiB", r"Disk latency of \S+ [µm]s")
    picture(page, "cluster")
    shows(page, "tables", r"shop.item20 k\d")
    picture(page, "tables")
    statements(page, db)
    light = page.evaluate("getComputedStyle(document.body).backgroundColor")
    page.emulate_media(color_scheme="dark")
    assert page.evaluate("getComputedStyle(document.body).backgroundColor") != light
    shows(page, "heat?show=writes", r"shop.item\d+ % at id 14242", "shop.sale, index item", "at name 'Front Page'")
    expect(page.locator("main")).not_to_contain_text("not in use")
    picture(page, "heat")
    shows(page, "jobs", "shop.item.csvdone", r"backupshop to \S+done 100 %", "add index")
    picture(page, "jobs")
    db.execute("UPDATE item SET price = -1 WHERE id = 3")
    shows(page, "undo?database=shop&table=item", "Preview undo")
    with page.expect_navigation():
        page.get_by_role("button", name="Preview undo").first.press("Enter")
    expect(page.locator("main")).to_contain_text(re.compile("can be undone.*price: -1 -> 21", re.S))

    holder = session("BEGIN", "DELETE FROM shop.item WHERE id = 7")
    waiter = ThreadPoolExecutor().submit(session, "BEGIN", "UPDATE shop.item SET stock = LENGTH('<i>') WHERE id = 7", "COMMIT")
    shows(page, "sessions", f"waits for {holder.connection.thread_id()} at", "shop.item id 7", "<i>")
    picture(page, "sessions")
    page.set_viewport_size({"width": 360, "height": 740})
    for name in [*PAGES, open_statement(page, "select item where stock")]:
        answer = page.goto(SITE + name)
        assert answer.ok and len(answer.body()) < 300_000, name
        assert page.evaluate("document.documentElement.scrollWidth") <= 360, f"/{name} is wider than a phone"
        picture(page, f"phone-{name.partition('?')[0]}")
    shows(page, "sessions", "blocks 1")
    page.get_by_role("row").filter(has_text="blocks 1").get_by_role("button", name="Kill connection").press("Enter")
    waiter.result(timeout=40)
    shows(page, "sessions", r"granted.*shop.itemid 7UPDATE shop.item.*<i>[\s\S]*DELETE FROM shop.item")

    end = {"connection": 1, "whole": "true"}
    assert page.request.post(SITE + "sessions", form=end, headers={"Origin": "https://elsewhere.example"}).status == 403
    db.execute("ALTER USER admin IDENTIFIED BY 'another'")
    log_in(page, "watcher", "w")
    assert page.request.post(SITE + "sessions", form=end).status == 403
    shows(page, "undo?database=shop&table=item", "SELECT command denied")
    shows(page, open_statement(page, "select item where stock"), "The text needs the SELECT privilege")
    expect(page.locator("main")).not_to_contain_text("stock = 7")
    shows(page, "heat?show=writes", r"shop.counter\d+ % at one key")
    shows(page, "sessions", r"DELETE FROM `shop` . `item` WHERE `id` = \?")

    cookies = page.context.cookies()
    page.request.post(SITE + "logout")
    page.context.add_cookies(cookies)
    page.goto(SITE)
    expect(page.get_by_label("User")).to_be_focused()


def first_visit(page):
    """Logs in to a new playground as the README says."""
    log_in(page, "root", "")
    shows(page, "cluster", "(?i)store")


def profiles(page):
    """Takes a heap profile and zooms in on its flame graph, and then takes a CPU profile."""
    holder = session(*(f"SET @v{n} = REPEAT('x', 50000000)" for n in range(4)))
    log_in(page, "root", "")
    page.set_default_timeout(120_000)
    page.get_by_role("link", name="Profiles").click()
    page.get_by_role("button", name="Show the heap").click()
    frames = page.get_by_role("region", name="Flame graph").locator("a")
    frame = frames.filter(has_text="rutile_engine").last
    name = frame.locator("title").text_content()
    with page.expect_navigation():
        frame.click()
    assert frames.filter(has_text=name).last.locator("rect").get_attribute("width") == "1200.0"
    picture(page, "heap")
    holder.connection.close()
    page.get_by_role("button", name="Record the CPU").click()
    expect(page.locator("main")).to_contain_text("of CPU time in")


def afterwards(page):
    """Checks the console after all SQL servers were restarted and one store was stopped."""
    session()
    log_in(page, "watcher", "w")
    shows(page, "heat?show=writes&period=7d", "at id 14242")
    shows(page, "", "Unhealthy", r"store \d+ at \S+ is unreachable")
    shows(page, "runbook?show=unreachable", "^Runbookunreachable", "rutile ctl")


with sync_playwright() as playwright:
    browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
    tab = browser.new_page(ignore_https_errors=True, viewport={"width": 1240, "height": 760})
    asked = []
    tab.on("request", lambda request: asked.append(request.url))
    {"first-visit": first_visit, "profiles": profiles, "work": work, "afterwards": afterwards}[sys.argv[1]](tab)
    assert all(url.startswith(SITE) for url in asked), asked
